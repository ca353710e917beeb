//! `understudy lock`: runs a command while a lock is held.

pub mod args;
pub mod process;
pub mod supervisor;

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use understudy_client::{Client, Lock};
use understudy_types::text::shown;

use self::args::LockArgs;
use self::process::{Signals, code_of_signal};
use crate::exit::Exit;
use crate::output::print_note;

/// The time between SIGTERM and SIGKILL is this fraction of the ttl, and at most [`GRACE_MAX`].
const GRACE_DIVISOR: u32 = 5;
const GRACE_MAX: Duration = Duration::from_secs(10);
/// How long the command tries to give up its key after a loss or a signal. Otherwise the key ends after the ttl.
const RELEASE_TIME: Duration = Duration::from_secs(5);
/// Timers stand still while the machine is suspended, so the remaining time is checked this often.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

pub async fn run(client: &Client, args: LockArgs) -> anyhow::Result<Exit> {
    let mut signals = Signals::catch()?;
    let lock = match acquire(client, &args, &mut signals).await? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };
    let outcome = supervise(&lock, &args, &mut signals).await;
    let time_limit = if outcome.is_ok() { args.ttl.0.max(RELEASE_TIME) } else { RELEASE_TIME };
    let is_released = timeout(time_limit, lock.unlock()).await.is_ok_and(|released| released.is_ok());
    if !is_released && outcome.is_ok() {
        print_note(format!("warning: cannot release lock \"{}\"; it ends after its ttl", shown(&args.name)));
    }
    outcome
}

/// Returns the lock, or the exit code if the wait has ended without it.
async fn acquire(client: &Client, args: &LockArgs, signals: &mut Signals) -> anyhow::Result<Result<Lock, Exit>> {
    let interrupted = Notify::new();
    let give_up = async {
        tokio::select! {
            () = interrupted.notified() => {}
            () = sleep(args.wait.map_or(Duration::MAX, |wait| wait.0)) => {}
        }
    };
    let mut acquired = pin!(async {
        match args.only_try {
            true => client.try_lock(args.name.clone(), args.ttl.0).await,
            false => client.lock_until(args.name.clone(), args.ttl.0, give_up).await,
        }
    });
    tokio::select! {
        lock = &mut acquired => Ok(lock?.ok_or_else(|| {
            let name = shown(&args.name);
            print_note(format!("error: somebody else has lock \"{name}\"; the command was not run"));
            Exit::Negative
        })),
        signal = signals.next() => {
            // A place that stays in the queue would hold up the others for its ttl.
            interrupted.notify_one();
            timeout(RELEASE_TIME, async { acquired.await.ok()??.unlock().await.ok() }).await.ok();
            Ok(Err(Exit::Command(code_of_signal(signal.as_raw()))))
        }
    }
}

async fn supervise(lock: &Lock, args: &LockArgs, signals: &mut Signals) -> anyhow::Result<Exit> {
    let (name, grace) = (shown(&args.name), (args.ttl.0 / GRACE_DIVISOR).min(GRACE_MAX));
    let mut process =
        supervisor::start(&args.command, lock.token(), grace).context("cannot start the supervisor of the command")?;
    let (mut lost, mut running_out) = (pin!(lock.lost()), pin!(running_out(lock, grace)));
    let ended = loop {
        tokio::select! {
            biased;
            code = process.wait() => break Ok(code),
            () = &mut lost => break Err("its lease has ended, or its key was deleted"),
            () = &mut running_out => break Err("the cluster does not renew its lease"),
            signal = signals.next() => process.pass_on(signal),
        }
    };
    let was_held = lock.is_held();
    process.pass_on(supervisor::STOP_REQUEST);
    // After the end of the supervisor, processes remain only if it was killed or could not end them.
    let time_left = if ended.is_ok() { Duration::ZERO } else { lock.lease().remaining().min(grace) };
    let left = process.kill_at(Instant::now() + time_left).await;
    if !left.is_empty() {
        let pids: Vec<String> = left.iter().map(|pid| pid.as_raw_pid().to_string()).collect();
        bail!("cannot end the processes {}, which now run without lock \"{name}\"; end them yourself", pids.join(", "));
    }
    match ended {
        Ok(code) if was_held => Ok(Exit::Command(code?)),
        Ok(code) => bail!("lock \"{name}\" may have been lost before the command ended with exit code {}", code?),
        Err(why) => bail!("the command was stopped, because lock \"{name}\" may be lost: {why}"),
    }
}

/// Returns when the lock is certain to last only for `grace`.
async fn running_out(lock: &Lock, grace: Duration) {
    while let Some(left) = lock.lease().remaining().checked_sub(grace).filter(|left| !left.is_zero()) {
        sleep(left.min(CHECK_INTERVAL_MAX)).await;
    }
}
