//! Notices when all threads of the process have done what they can.
//!
//! Each node writes its WAL and applies it on threads of its own, which know nothing of the simulation. Simulated time must not
//! pass before they have kept up. So the process runs on one processor, and one thread has the lowest priority: while others
//! have something to do, it hardly ever runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle, Thread};

use anyhow::{Context, Result};
use rustix::process::{Signal, getpriority_process, set_parent_process_death_signal, setpriority_process, setsid};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tokio::sync::Notify;

/// The priority that runs last.
const LOWEST: i32 = 19;

struct Shared {
    asked: AtomicU64,
    answered: AtomicU64,
    /// The thread of the simulation, which may wait in a runtime or outside.
    simulation: Thread,
    answer: Notify,
}

pub struct Settle {
    shared: Arc<Shared>,
    answering: JoinHandle<()>,
}

/// Stands for a question. The answer means that all threads were idle after it.
#[derive(Debug, Clone, Copy)]
pub struct Question(u64);

impl Settle {
    /// Confines this process to one processor. Must be called before other threads start, by the thread of the simulation.
    /// `worker` numbers the simulations on this machine.
    pub fn start(worker: usize) -> Result<Self> {
        let allowed = sched_getaffinity(None).context("cannot read the processors of this process")?;
        let processors: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)).collect();
        let mut one = CpuSet::new();
        one.set(processors[worker % processors.len()]);
        sched_setaffinity(None, &one).context("cannot choose a processor")?;
        if let Err(error) = form_scheduling_group() {
            eprintln!("cannot form a scheduling group, so other processes may slow this one down: {error}");
        }

        let (asked, answered, answer) = (AtomicU64::new(0), AtomicU64::new(0), Notify::new());
        let shared = Arc::new(Shared { asked, answered, simulation: thread::current(), answer });
        let for_thread = Arc::clone(&shared);
        let answering = thread::Builder::new().name("settle".to_owned()).spawn(move || for_thread.run())?;
        Ok(Self { shared, answering })
    }

    pub fn ask(&self) -> Question {
        let question = self.shared.asked.fetch_add(1, Ordering::SeqCst) + 1;
        self.answering.thread().unpark();
        Question(question)
    }

    fn is_answered(&self, question: Question) -> bool {
        self.shared.answered.load(Ordering::SeqCst) >= question.0
    }

    pub async fn answer(&self, question: Question) {
        while !self.is_answered(question) {
            self.shared.answer.notified().await;
        }
    }

    /// Blocks until all other threads are idle.
    pub fn wait(&self) {
        let question = self.ask();
        while !self.is_answered(question) {
            thread::park();
        }
    }
}

/// With autogroups, Linux shares a processor between sessions first, and priorities count only within each. In a session of its
/// own, the thread with the lowest priority therefore does not wait for other processes at every step.
fn form_scheduling_group() -> std::io::Result<()> {
    // A new session would undo `nice`.
    if getpriority_process(None)? > 0 {
        return Ok(());
    }

    // Ctrl-C does not reach another session.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    setsid()?;
    Ok(())
}

impl Shared {
    fn run(&self) {
        if let Err(error) = setpriority_process(None, LOWEST) {
            eprintln!("cannot lower the priority of a thread: {error}");
        }
        loop {
            thread::park();
            let asked = self.asked.load(Ordering::SeqCst);
            if self.answered.swap(asked, Ordering::SeqCst) < asked {
                self.answer.notify_one();
                self.simulation.unpark();
            }
        }
    }
}
