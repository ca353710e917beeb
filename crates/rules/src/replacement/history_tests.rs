//! Random histories of restores, `fence` and `unfence`. The commands run concurrently, one note at a time, and may be interrupted.

use std::collections::{BTreeMap, VecDeque};

use understudy_testkit::random::Random;

use super::line::{Line, Note, NoteKind};
use super::*;

const HISTORIES: u64 = 400;
const STEPS: usize = 150;
const FIRST: SystemId = SystemId::new(1);

#[derive(Debug, Default)]
struct Cluster {
    predecessor: Option<SystemId>,
    /// Otherwise it archives elsewhere, or has not run yet.
    has_directory: bool,
    /// What only its members know.
    fenced_by: BTreeSet<SystemId>,
    dismissed: BTreeSet<SystemId>,
}

#[derive(Debug, Clone)]
enum Command {
    Replace { old: SystemId, new: SystemId, request: Request, claimed_against: Option<BTreeSet<SystemId>> },
    Unfence { cluster: SystemId, other: SystemId, planned: BTreeSet<Note> },
}

#[derive(Debug, Default)]
struct World {
    notes: BTreeSet<Note>,
    clusters: BTreeMap<SystemId, Cluster>,
    /// Each with the notes that it writes before it reads the line again.
    running: Vec<(Command, VecDeque<Note>)>,
    /// The old cluster and the id of each replacement that was interrupted or refused.
    unfinished: Vec<(SystemId, SystemId)>,
    last_id: u64,
}

impl World {
    fn new() -> Self {
        let first = Cluster { has_directory: true, ..Cluster::default() };
        Self { clusters: BTreeMap::from([(FIRST, first)]), last_id: FIRST.get(), ..Self::default() }
    }

    fn line(&self, cluster: SystemId) -> Line {
        let predecessor = |id: &SystemId| self.clusters[id].predecessor;
        let ancestors = std::iter::successors(predecessor(&cluster), predecessor).collect();
        Line { cluster, ancestors, notes: self.notes.clone(), unexplained: BTreeSet::new() }
    }

    fn write(&mut self, note: Note) {
        if self.clusters.get(&note.directory).is_some_and(|cluster| cluster.has_directory) {
            self.notes.insert(note);
        }
    }

    /// What a cluster knows once it has read its repositories. This is deliberately independent of [`Line`].
    fn fences_of(&self, id: SystemId) -> Vec<SystemId> {
        let cluster = &self.clusters[&id];
        let is_read = |note: &&Note| note.directory == id || Some(note.directory) == cluster.predecessor;
        let claims = self.notes.iter().filter(is_read).filter(|it| it.kind == NoteKind::Claim && it.cluster == id);
        let claimants = claims.map(|claim| claim.other).chain(cluster.fenced_by.iter().copied());
        claimants.filter(|other| !cluster.dismissed.contains(other)).collect()
    }

    fn writers(&self) -> Vec<SystemId> {
        self.clusters.keys().copied().filter(|id| self.fences_of(*id).is_empty()).collect()
    }

    fn begin_replacement(&mut self, old: SystemId, attempt: Option<SystemId>, method: RestoreMethod, consents: bool) {
        self.last_id += 1;
        let new = attempt.filter(|id| !self.line(old).is_void(*id)).unwrap_or(SystemId::new(self.last_id));
        let named = if consents { self.line(old).rivals() } else { BTreeSet::new() };
        let request =
            Request { method, intent: Some(Intent::Replace), accepts_loss: consents, named, has_target: false };
        self.running.push((Command::Replace { old, new, request, claimed_against: None }, VecDeque::new()));
    }

    fn abandon(&mut self, command: &Command) {
        if let Command::Replace { old, new, .. } = command {
            self.unfinished.push((*old, *new));
        }
    }

    /// Lets a running command write one note, or read the line and act on it.
    fn step(&mut self, index: usize) {
        if let Some(note) = self.running[index].1.pop_front() {
            return self.write(note);
        }

        let (mut command, _) = self.running.remove(index);
        let notes = match &mut command {
            Command::Replace { old, new, request, claimed_against } => {
                self.replace(*old, *new, request, claimed_against)
            }
            Command::Unfence { cluster, other, planned } => self.unfence(*cluster, *other, planned),
        };
        if !notes.is_empty() {
            self.running.push((command, notes.into()));
        }
    }

    /// Returns the next notes to write; none if the command has ended.
    fn replace(
        &mut self,
        old: SystemId,
        new: SystemId,
        request: &Request,
        claimed_against: &mut Option<BTreeSet<SystemId>>,
    ) -> Vec<Note> {
        let line = self.line(old);
        if line.is_void(new) {
            return Vec::new();
        }
        let mut rivals = line.rivals();
        rivals.remove(&new);

        let findings = rivals.iter().map(|rival| (Kind::Rival(*rival), String::new())).collect();
        match decide(request, Evidence { findings, claimed_against: claimed_against.clone(), ..Evidence::default() }) {
            Decision::WriteClaim => {
                let mut notes = vec![Note::own(NoteKind::Origin, old, new), Note::own(NoteKind::Claim, old, new)];
                notes.extend(rivals.iter().flat_map(|rival| line.notes_for(NoteKind::Claim, *rival, new)));
                *claimed_against = Some(rivals);
                return notes;
            }
            Decision::Proceed { .. } => {
                _ = self.clusters.insert(new, Cluster { predecessor: Some(old), ..Cluster::default() })
            }
            Decision::Refuse(_) => self.unfinished.push((old, new)),
            Decision::Wait => panic!("nobody is waited for without a handover"),
        }
        Vec::new()
    }

    /// Like [`World::replace`].
    fn unfence(&mut self, cluster: SystemId, other: SystemId, planned: &mut BTreeSet<Note>) -> Vec<Note> {
        let mut line = self.line(cluster);
        line.notes.extend(self.fences_of(cluster).into_iter().map(|by| Note::own(NoteKind::Claim, cluster, by)));
        line.notes.extend(planned.iter());
        let Ok(mut notes) = line.plan_unfence(other) else { return Vec::new() };
        notes.retain(|note| planned.insert(*note));

        if notes.is_empty() {
            self.write(Note::own(NoteKind::Dismissal, cluster, other));
            let members = self.clusters.get_mut(&cluster).unwrap();
            members.fenced_by.extend(line.fences_of(cluster));
            members.dismissed.insert(other);
        }
        notes
    }

    fn take_random_step(&mut self, random: &mut Random) {
        let any = random.pick(&Vec::from_iter(self.clusters.keys().copied()));
        let method = random.pick(&[RestoreMethod::Restore, RestoreMethod::RestoreFrom, RestoreMethod::Promote]);
        let consents = random.below(2) == 0;
        let fences = self.fences_of(any);

        match random.below(30) {
            0 | 1 if self.clusters[&any].has_directory => self.begin_replacement(any, None, method, consents),
            2 if !self.unfinished.is_empty() => {
                let (old, attempt) = self.unfinished.remove(random.below(self.unfinished.len()));
                self.begin_replacement(old, Some(attempt), method, consents);
            }
            3..=5 if !fences.is_empty() => {
                let command = Command::Unfence { cluster: any, other: random.pick(&fences), planned: BTreeSet::new() };
                self.running.push((command, VecDeque::new()));
            }
            6 if !self.running.is_empty() => {
                let (interrupted, _) = self.running.remove(random.below(self.running.len()));
                self.abandon(&interrupted);
            }
            7 | 8 => self.clusters.get_mut(&any).unwrap().has_directory = true,
            9 if random.below(4) == 0 => {
                let by = random.pick(&Vec::from_iter(self.clusters.keys().copied()));
                if by != any {
                    self.write(Note::own(NoteKind::Claim, any, by));
                }
            }
            _ if !self.running.is_empty() => self.step(random.below(self.running.len())),
            _ => {}
        }
    }
}

#[test]
fn a_line_has_at_most_one_writer_and_a_replacement_with_consent_always_leads_to_one() {
    let mut without_writer = 0;
    let mut with_unfenced_writer = 0;
    for seed in 1..=HISTORIES {
        let mut random = Random::new(seed);
        let mut world = World::new();
        for step in 0..STEPS {
            world.take_random_step(&mut random);
            assert!(world.writers().len() <= 1, "seed {seed}, step {step}: {:?} in {world:#?}", world.writers());
        }
        match world.writers()[..] {
            [writer] => with_unfenced_writer += usize::from(!world.clusters[&writer].dismissed.is_empty()),
            _ => without_writer += 1,
        }

        world.running.clear();
        world.begin_replacement(FIRST, None, RestoreMethod::Restore, true);
        while !world.running.is_empty() {
            world.step(0);
        }
        assert_eq!(world.writers(), [SystemId::new(world.last_id)], "seed {seed}: {world:#?}");
    }

    assert!(without_writer > 10, "only {without_writer} histories end without a writer");
    assert!(with_unfenced_writer > 10, "only {with_unfenced_writer} histories end with a successful unfence");
}
