//! Which clusters of a line may take writes, according to the notes in their repositories.
//!
//! A **line** is a cluster with all that have replaced it, or that it has replaced. A cluster reads the claims on it in its own
//! directory, and in the directory of its predecessor. So a claim reaches it also if it archives elsewhere, or has not run yet.
//!
//! Every change first writes its notes, and then reads the line again. Of two concurrent changes, at least one therefore sees the
//! other. A cluster fences others only with its first notes or with `unfence`, so no two claims fence each other.

use std::collections::BTreeSet;

use understudy_types::SystemId;

use crate::lifecycle::{Successor, SuccessorKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteKind {
    /// `other` is made from `cluster`, and reads its directory. This precedes the first claim of `other`.
    Origin,
    /// `other` fences `cluster`.
    Claim,
    /// `cluster` has begun to dismiss `other` without force.
    Unfence,
    /// `cluster` permanently ignores the claims of `other`.
    Dismissal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub kind: NoteKind,
    pub cluster: SystemId,
    pub other: SystemId,
    /// The cluster in whose directory the note is stored.
    pub directory: SystemId,
}

impl Note {
    /// A note in the directory of `cluster` itself.
    pub fn own(kind: NoteKind, cluster: SystemId, other: SystemId) -> Self {
        Self { kind, cluster, other, directory: cluster }
    }
}

/// The line as one cluster sees it.
#[derive(Debug, Clone, Default)]
pub struct Line {
    pub cluster: SystemId,
    /// The clusters from which its data comes.
    pub ancestors: Vec<SystemId>,
    /// May include notes about other lines.
    pub notes: BTreeSet<Note>,
    /// Newer clusters with the same data that are no copies, and that no claim links to the line.
    pub unexplained: BTreeSet<SystemId>,
}

impl Line {
    pub fn has(&self, kind: NoteKind, cluster: SystemId, other: SystemId) -> bool {
        let in_directory = |id| Note { kind, cluster, other, directory: SystemId::new(id) };
        self.notes.range(in_directory(0)..=in_directory(u64::MAX)).next().is_some()
    }

    /// Adds what is known of the successors of the cluster. One that a claim links to the line is explained.
    pub fn learn<'a>(&mut self, successors: impl IntoIterator<Item = &'a Successor>) {
        let mut newer = std::mem::take(&mut self.unexplained);
        for Successor { system_id, successor_kind, .. } in successors {
            let note = |kind| Note::own(kind, self.cluster, *system_id);
            match successor_kind {
                SuccessorKind::Promoted => newer.insert(*system_id),
                SuccessorKind::Replaces | SuccessorKind::Recovered => self.notes.insert(note(NoteKind::Claim)),
                SuccessorKind::Dismissed => self.notes.insert(note(NoteKind::Dismissal)),
            };
        }
        self.unexplained = &newer - &self.members();
    }

    fn claims(&self) -> impl Iterator<Item = &Note> {
        self.notes.iter().filter(|note| note.kind == NoteKind::Claim)
    }

    /// An `unfence` that has begun counts, because it may end at any moment.
    fn has_dismissed(&self, cluster: SystemId, other: SystemId) -> bool {
        self.has(NoteKind::Unfence, cluster, other) || self.has(NoteKind::Dismissal, cluster, other)
    }

    fn claimants_of(&self, cluster: SystemId) -> impl Iterator<Item = SystemId> {
        self.claims().filter(move |claim| claim.cluster == cluster).map(|claim| claim.other)
    }

    /// The clusters whose claims fence `cluster`.
    pub fn fences_of(&self, cluster: SystemId) -> BTreeSet<SystemId> {
        self.claimants_of(cluster).filter(|other| !self.has_dismissed(cluster, *other)).collect()
    }

    /// The clusters in spite of whose claims this one has gone on.
    pub fn dismissed(&self) -> BTreeSet<SystemId> {
        self.claimants_of(self.cluster).filter(|other| self.has_dismissed(self.cluster, *other)).collect()
    }

    pub fn members(&self) -> BTreeSet<SystemId> {
        let mut members = self.unexplained.clone();
        members.insert(self.cluster);
        while let Some(claim) = self.claims().find(|it| members.contains(&it.cluster) != members.contains(&it.other)) {
            members.extend([claim.cluster, claim.other]);
        }
        members
    }

    /// The other members that may take writes. An operator vouches for one that was dismissed by force, and so was not fenced.
    pub fn rivals(&self) -> BTreeSet<SystemId> {
        let is_vouched_for = |other| {
            let is_forced = |by: &SystemId| self.has_dismissed(*by, other) && !self.has(NoteKind::Unfence, *by, other);
            self.ancestors.iter().chain([&self.cluster]).any(is_forced)
                && !self.fences_of(self.cluster).contains(&other)
        };
        let mut rivals = self.members();
        rivals.retain(|other| *other != self.cluster && self.fences_of(*other).is_empty() && !is_vouched_for(*other));
        rivals
    }

    /// Whether a replacement with the id `attempt` could never take writes.
    pub fn is_void(&self, attempt: SystemId) -> bool {
        self.has_dismissed(self.cluster, attempt) || !self.fences_of(attempt).is_empty()
    }

    /// One note for each directory that `cluster` reads: that of its predecessor, and its own. Releases before 0.8.0 have noted no
    /// origin, so each cluster that they have claimed may be the predecessor.
    pub fn notes_for(&self, kind: NoteKind, cluster: SystemId, other: SystemId) -> Vec<Note> {
        let directories_with = |kind| {
            let notes = self.notes.iter().filter(|it| (it.kind, it.other, it.cluster) == (kind, cluster, it.directory));
            Vec::from_iter(notes.map(|note| note.directory))
        };
        let origins = directories_with(NoteKind::Origin);
        let guesses = if origins.is_empty() { directories_with(NoteKind::Claim) } else { Vec::new() };
        // An interruption must not leave only a note that the cluster never reads.
        let directories = origins.into_iter().chain([cluster]).chain(guesses);
        directories.map(|directory| Note { kind, cluster, other, directory }).collect()
    }

    /// The notes that must be written, in this order, before the cluster may dismiss `other`. They fence `other`, and pass its
    /// claim on to whoever has replaced it. The error is a rival that would take writes beside this cluster all the same.
    pub fn plan_unfence(&self, other: SystemId) -> Result<Vec<Note>, SystemId> {
        let own = self.cluster;
        if !self.members().contains(&other) {
            return Ok(Vec::new());
        }
        let mut notes = self.notes_for(NoteKind::Unfence, own, other);
        notes.extend(self.notes_for(NoteKind::Claim, other, own));

        let mut after = self.clone();
        after.notes.extend(&notes);
        for rival in after.rivals() {
            let inherits_claim = self.has(NoteKind::Claim, own, other) && !self.unexplained.contains(&rival);
            if rival == other || (inherits_claim && after.has_dismissed(own, rival)) {
                return Err(rival);
            }
            notes.extend(inherits_claim.then(|| Note::own(NoteKind::Claim, own, rival)));
        }
        Ok(notes)
    }
}
