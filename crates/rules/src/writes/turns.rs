//! Weighted fair queueing with equal weights.
//!
//! An ideal server would work for all flows at once, at the same speed. Writes go in the order in which it would finish them. Its
//! clock, the virtual time, counts the bytes that each busy flow has got. A small write of a quiet flow thus passes any number of
//! large ones, and a large one waits only until each other flow has had as many bytes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use super::Flow;

/// A write in the queue.
#[derive(Debug, PartialEq, Eq)]
pub struct Turn<T> {
    pub flow: Flow,
    pub number: u64,
    pub cost: u64,
    pub item: T,
}

#[derive(Debug)]
struct Waiting<T> {
    turn: Turn<T>,
    /// The virtual time at which it is finished. It is set when the write becomes the first of its flow.
    due: Option<u64>,
    /// What the ideal server does for it. It is set together with `due`.
    work: u64,
}

#[derive(Debug)]
struct Line<T> {
    waiting: VecDeque<Waiting<T>>,
    cost: u64,
    is_suspended: bool,
}

impl<T> Line<T> {
    fn rank(&self) -> Option<(u64, u64)> {
        let first = self.waiting.front().filter(|_| !self.is_suspended)?;
        Some((first.due?, first.turn.number))
    }

    fn index_of(&self, number: u64) -> usize {
        self.waiting.partition_point(|waiting| waiting.turn.number < number)
    }
}

#[derive(Debug)]
pub(super) struct Turns<T> {
    lines: BTreeMap<Flow, Line<T>>,
    /// The flow and the cost of each first write, by its [rank](Line::rank).
    ready: BTreeMap<(u64, u64), (Flow, u64)>,
    ideal: IdealServer,
    count: usize,
    cost: u64,
    /// A write that costs more gets the turn of one that costs this much.
    pub work_max: u64,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        let ideal = IdealServer::default();
        Self { lines: BTreeMap::new(), ready: BTreeMap::new(), ideal, count: 0, cost: 0, work_max: u64::MAX }
    }
}

impl<T> Turns<T> {
    pub fn push(&mut self, turn: Turn<T>) {
        self.change(turn.flow, |line, _| {
            line.cost += turn.cost;
            line.waiting.push_back(Waiting { turn, due: None, work: 0 });
        });
    }

    pub fn next_cost(&self) -> Option<u64> {
        self.ready.first_key_value().map(|(_, (_, cost))| *cost)
    }

    pub fn pop(&mut self) -> Option<Turn<T>> {
        let (_, &(flow, cost)) = self.ready.first_key_value()?;
        let first = self.change(flow, |line, _| {
            line.cost -= cost;
            line.waiting.pop_front()
        })?;
        self.ideal.serve(first.work);
        Some(first.turn)
    }

    /// Adds to the cost of the flow's next write, if one waits.
    pub fn charge(&mut self, flow: Flow, cost: u64) {
        self.change(flow, |line, ideal| {
            let Some(first) = line.waiting.front_mut().filter(|_| !line.is_suspended) else { return };
            ideal.cancel(flow, first.work);
            first.due = None;
            first.turn.cost += cost;
            line.cost += cost;
        });
    }

    pub fn suspend(&mut self, turn: Turn<T>) {
        self.change(turn.flow, |line, _| {
            line.is_suspended = true;
            // It has had its turn, and is paid.
            line.waiting.push_front(Waiting { turn: Turn { cost: 0, ..turn }, due: Some(0), work: 0 });
        });
    }

    pub fn resume(&mut self, flow: Flow) {
        self.change(flow, |line, _| line.is_suspended = false);
    }

    pub fn remove(&mut self, flow: Flow, numbers: &Range<u64>) -> Vec<Turn<T>> {
        self.change(flow, |line, ideal| {
            let indexes = line.index_of(numbers.start)..line.index_of(numbers.end);
            let mut removed = Vec::new();
            for Waiting { turn, due, work } in line.waiting.drain(indexes) {
                if due.is_some() {
                    ideal.cancel(flow, work);
                }
                line.cost -= turn.cost;
                removed.push(turn);
            }
            removed
        })
    }

    /// Changes a line, and keeps all that follows from it up to date.
    fn change<R>(&mut self, flow: Flow, change: impl FnOnce(&mut Line<T>, &mut IdealServer) -> R) -> R {
        let line = self.lines.entry(flow).or_insert(Line { waiting: VecDeque::new(), cost: 0, is_suspended: false });
        if let Some(rank) = line.rank() {
            self.ready.remove(&rank);
        }

        self.count -= line.waiting.len();
        self.cost -= line.cost;
        let result = change(line, &mut self.ideal);
        self.count += line.waiting.len();
        self.cost += line.cost;

        if let Some(first) = line.waiting.front_mut() {
            let cost = first.turn.cost;
            if first.due.is_none() {
                first.work = cost.min(self.work_max);
                first.due = Some(self.ideal.add(flow, first.work));
            }
            self.ready.extend(line.rank().map(|rank| (rank, (flow, cost))));
        } else if !line.is_suspended {
            self.lines.remove(&flow);
        }
        result
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn cost(&self) -> u64 {
        self.cost
    }

    pub fn has_writes(&self, flow: Flow) -> bool {
        self.lines.get(&flow).is_some_and(|line| !line.waiting.is_empty())
    }

    pub fn contains(&self, flow: Flow, number: u64) -> bool {
        self.lines.get(&flow).is_some_and(|line| line.index_of(number) < line.index_of(number + 1))
    }

    pub fn of_mut(&mut self, flow: Flow) -> impl Iterator<Item = &mut T> {
        self.lines.get_mut(&flow).into_iter().flat_map(|line| &mut line.waiting).map(|waiting| &mut waiting.turn.item)
    }

    pub fn flows(&self) -> impl Iterator<Item = (&Turn<T>, u64)> {
        self.lines.values().filter_map(|line| Some((&line.waiting.front()?.turn, line.cost)))
    }

    pub fn into_items(self) -> impl Iterator<Item = T> {
        self.lines.into_values().flat_map(|line| line.waiting).map(|waiting| waiting.turn.item)
    }
}

/// It has as much work left as the writes with a due time have. So it remembers no flow once the queue is empty.
#[derive(Debug, Default)]
struct IdealServer {
    now: u64,
    /// Served bytes that are too few to give one to each busy flow.
    remainder: u64,
    /// When the work for each busy flow ends.
    ends: BTreeMap<Flow, u64>,
    by_end: BTreeSet<(u64, Flow)>,
}

impl IdealServer {
    /// Returns when this work ends.
    fn add(&mut self, flow: Flow, cost: u64) -> u64 {
        let end = self.end_of(flow) + cost;
        self.set_end(flow, end);
        end
    }

    /// What was done of this work goes to the other flows.
    fn cancel(&mut self, flow: Flow, cost: u64) {
        let end = self.end_of(flow);
        let undone = cost.min(end - self.now);
        self.set_end(flow, end - undone);
        self.serve(cost - undone);
    }

    fn serve(&mut self, bytes: u64) {
        self.remainder += bytes;
        while let Some(&(end, flow)) = self.by_end.first() {
            let flows = self.by_end.len() as u64;
            let step = (self.remainder / flows).min(end - self.now);
            self.now += step;
            self.remainder -= step * flows;
            if self.now < end {
                return;
            }
            self.by_end.pop_first();
            self.ends.remove(&flow);
        }
    }

    fn end_of(&self, flow: Flow) -> u64 {
        self.ends.get(&flow).copied().unwrap_or(self.now)
    }

    fn set_end(&mut self, flow: Flow, end: u64) {
        if let Some(earlier) = self.ends.insert(flow, end) {
            self.by_end.remove(&(earlier, flow));
        }
        self.by_end.insert((end, flow));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;
    use crate::writes::tests::flow;

    proptest! {
        #[test]
        fn each_flow_keeps_its_order_and_nothing_is_left_behind(steps in vec((0..10_u8, 0..4_u8, 1..5_000_u64), 0..200)) {
            let mut turns = Turns::default();
            let mut model: Vec<(Flow, u64)> = Vec::new();
            for (number, (kind, client, cost)) in (0..).zip(steps) {
                let flow = flow(client);
                match kind {
                    0 | 1 => if let Some(turn) = turns.pop() {
                        let first = model.iter().position(|(flow, _)| *flow == turn.flow).unwrap();
                        assert_eq!(model.remove(first).1, turn.number);
                    },
                    2 => turns.pop().into_iter().for_each(|turn| turns.suspend(turn)),
                    3 => turns.resume(flow),
                    4 => {
                        let numbers = cost % (number + 1)..number;
                        turns.remove(flow, &numbers);
                        model.retain(|(of, number)| *of != flow || !numbers.contains(number));
                    }
                    5 => turns.charge(flow, cost),
                    6 => turns.work_max = cost,
                    _ => {
                        turns.push(Turn { flow, number, cost, item: () });
                        model.push((flow, number));
                    }
                }
                assert_eq!(turns.count(), model.len());
            }

            (0..4).for_each(|client| turns.resume(flow(client)));
            assert_eq!(std::iter::from_fn(|| turns.pop()).count(), model.len());
            assert_eq!((turns.lines.len(), turns.ideal.ends.len(), turns.ideal.remainder, turns.cost), (0, 0, 0, 0));
        }
    }
}
