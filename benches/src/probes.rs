//! Measures the raw speed of the machine: `fdatasync` and gRPC calls without any work.
//!
//! The probes run before and after the other measurements, because the speed of a virtual machine's disk changes over
//! time. Each `fdatasync` follows a write of 400 bytes, the size of a small commit. The file is zero-filled and synced
//! before, like a WAL segment, so its size and extents do not change.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use understudy_api::internal::mesh_message::Kind;
use understudy_api::internal::{Beat, IdentifyRequest, MeshMessage};

use crate::figures::Figures;
use crate::load::closed_loop;
use crate::null_server::NullServer;
use crate::workloads::CONNECTIONS_MAX;

const WRITE_BYTES: usize = 400;
const FILE_BYTES: usize = 4 << 20;
/// The numbers of concurrent threads; each flushes its own file.
const SYNC_THREADS: [usize; 3] = [1, 2, 8];
/// Clients with a connection each, as in `compare`. Their calls share no system call.
const SEPARATE_CLIENTS: usize = 64;
const STREAM_WINDOW: usize = 1;

#[derive(Debug, Clone, Serialize)]
pub struct Probe {
    pub name: String,
    #[serde(flatten)]
    pub figures: Figures,
}

/// One run of all probes.
#[derive(Debug, Clone, Serialize)]
pub struct Probes {
    pub all: Vec<Probe>,
}

fn sync_name(threads: usize) -> String {
    match threads {
        1 => "fdatasync, serial".to_owned(),
        _ => format!("fdatasync, {threads} threads"),
    }
}

fn unary_name(clients: usize) -> String {
    format!("null unary call, {clients} in flight")
}

impl Probes {
    /// Runs each probe for `window`. The files are created in `dir`.
    pub async fn measure(dir: &Path, clients: &[usize], window: Duration) -> Result<Probes> {
        let mut all = Vec::new();
        let mut add = |name: String, figures: Figures| {
            eprintln!("bench: {name}: {:.3} ms", figures.p50_us / 1e3);
            all.push(Probe { name, figures });
        };
        for threads in SYNC_THREADS {
            let dir = dir.to_owned();
            let figures = tokio::task::spawn_blocking(move || fdatasync(&dir, threads, window)).await;
            add(sync_name(threads), figures.context("a probe panicked")??);
        }
        let server = NullServer::start().await?;
        for in_flight in clients {
            add(unary_name(*in_flight), unary(&server, *in_flight, CONNECTIONS_MAX, window).await?);
        }
        let separate = unary(&server, SEPARATE_CLIENTS, SEPARATE_CLIENTS, window).await?;
        add(format!("null unary call, {SEPARATE_CLIENTS} connections"), separate);
        add("null stream, round trip".to_owned(), stream(&server, window).await?);
        Ok(Probes { all })
    }

    fn named(&self, name: &str) -> Option<Figures> {
        self.all.iter().find(|probe| probe.name == name).map(|probe| probe.figures)
    }

    /// Returns the minimum latency that can be expected: the median of a null call, plus the median of an `fdatasync`
    /// if `flushed`. Uses the fastest of the flush probes, because a serial `fdatasync` on an idle virtual disk may
    /// take far longer than concurrent ones.
    pub fn floor_us(&self, flushed: bool) -> f64 {
        let of = |name: &str| self.named(name).map_or(f64::INFINITY, |figures| figures.p50_us);
        let flush = SYNC_THREADS.iter().map(|threads| of(&sync_name(*threads))).fold(f64::INFINITY, f64::min);
        of(&unary_name(1)) + if flushed { flush } else { 0.0 }
    }

    /// Returns the rate of null calls with this number of clients, if it was measured.
    pub fn calls_per_second(&self, clients: usize) -> Option<f64> {
        self.named(&unary_name(clients)).map(|figures| figures.per_second)
    }
}

/// Each thread writes and flushes a file of its own.
fn fdatasync(dir: &Path, threads: usize, window: Duration) -> Result<Figures> {
    let outcomes: Vec<Result<Vec<Duration>>> = std::thread::scope(|scope| {
        let workers: Vec<_> =
            (0..threads).map(|number| scope.spawn(move || fdatasync_of_one(dir, number, window))).collect();
        workers
            .into_iter()
            .map(|worker| worker.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a probe panicked"))))
            .collect()
    });
    let mut durations = Vec::new();
    for outcome in outcomes {
        durations.extend(outcome?);
    }
    Ok(Figures::new(durations, window, 0))
}

fn fdatasync_of_one(dir: &Path, number: usize, window: Duration) -> Result<Vec<Duration>> {
    let path = dir.join(format!("probe-{number}"));
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    file.write_all_at(&vec![0; FILE_BYTES], 0).context("cannot fill the file")?;
    file.sync_all().context("cannot sync")?;
    let (mut durations, mut offset) = (Vec::new(), 0);
    let end = Instant::now() + window;
    loop {
        let began = Instant::now();
        if began >= end {
            break;
        }
        file.write_all_at(&[0x5A; WRITE_BYTES], offset as u64).context("cannot write")?;
        file.sync_data().context("cannot sync")?;
        durations.push(began.elapsed());
        offset = (offset + WRITE_BYTES) % (FILE_BYTES - WRITE_BYTES);
    }
    std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(durations)
}

async fn unary(server: &NullServer, in_flight: usize, connections_max: usize, window: Duration) -> Result<Figures> {
    let clients: Vec<_> = (0..in_flight.min(connections_max)).map(|_| server.client()).collect::<Result<_>>()?;
    closed_loop(in_flight, window, move |client, _| {
        let mut mesh = clients[client % clients.len()].clone();
        async move {
            mesh.identify(IdentifyRequest::default()).await?;
            Ok(())
        }
    })
    .await
}

fn beat() -> MeshMessage {
    MeshMessage { kind: Some(Kind::Beat(Beat::default())) }
}

/// Measures round trips on a stream: sends a message and waits for the reply.
async fn stream(server: &NullServer, window: Duration) -> Result<Figures> {
    let (beats, queued) = mpsc::channel(STREAM_WINDOW);
    let mut mesh = server.client()?;
    // The server may send the response headers only after the first message.
    let (opened, sent) = futures::future::join(mesh.beats(ReceiverStream::new(queued)), beats.send(beat())).await;
    sent.context("the stream ended")?;
    let mut replies = opened?.into_inner();
    replies.message().await?;
    let (mut durations, end) = (Vec::new(), Instant::now() + window);
    loop {
        let began = Instant::now();
        if began >= end {
            return Ok(Figures::new(durations, window, 0));
        }
        beats.send(beat()).await.context("the stream ended")?;
        replies.message().await?.context("the stream ended")?;
        durations.push(began.elapsed());
    }
}
