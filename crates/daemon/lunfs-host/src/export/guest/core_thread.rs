//! The core thread's side of a connection: it executes the commands of the guest thread.
//!
//! Commands arrive in order on a channel, and replies return through a `Mailbox`. A permit is taken
//! back as it arrives, so before any later flush. All other commands run concurrently. A request
//! that missed the map cache loads it after its reply: the permit must not wait for guards that
//! queue behind its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::{io, iter};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lunfs_core::{CacheMiss, DirectIo, DirectPermit, Error, Interrupt, Kind, MapCache};
use tokio::sync::{mpsc, oneshot};

use super::direct::Permit;
use super::flush::Flusher;
use super::frontend::{Frontend, Served};
use super::mailbox::{Command, Failure, Mailbox, Op, Reply};
use super::pipeline::{GuestRequest, Pipeline};
use super::pool::POOL;
use super::uring::GuestUring;
use crate::export::file::ExportedFile;
use crate::lun::Buffer;

/// Cache loads at a time. Further misses leave the cache as it is.
const LOADS_MAX: usize = 32;
/// Commands that start before their I/O is submitted.
const BATCH_MAX: usize = 8;

/// What the commands of one connection share.
#[derive(Clone, Copy)]
struct Context<'a> {
    file: &'a ExportedFile,
    cache: &'a Arc<MapCache>,
    permits: &'a Permits,
    /// Raised when the connection has ended.
    gone: &'a Rc<Interrupt>,
}

/// Serves a frontend until it ends or `ended` resolves. Returns once none of its requests is in
/// flight. `answer` handles its messages, and returns `None` if this host has stopped.
pub async fn serve<R: GuestRequest, F: Frontend<Request = R>>(
    file: &ExportedFile,
    mailbox: &Arc<Mailbox<R>>,
    frontend: impl FnOnce(Pipeline<R>) -> F,
    answer: impl AsyncFn(R::Message) -> Option<R::Answer>,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let (commands, mut received) = mpsc::unbounded_channel();
    let (exit, mut exited) = oneshot::channel();
    let uring = GuestUring::new(Arc::clone(&file.lun)).map_err(warn_no_uring).ok();
    let pipeline = Pipeline::new(Arc::clone(mailbox), commands, uring);
    let frontend = frontend(pipeline.with_flusher(Flusher::new(Arc::clone(&file.lun))));
    POOL.least_loaded()?.push(Box::new(Served { frontend, result: None, exit }));

    let (permits, gone) = (Permits::default(), Rc::new(Interrupt::of_sources()));
    let (mut pending, mut loads) = (FuturesUnordered::new(), FuturesUnordered::new());
    let (mut ended, mut batch, mut has_full_batch) = (pin!(ended), Vec::new(), false);
    let mut outdated = file.caches_outdated.subscribe();
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut exited => break outcome,
            () = &mut ended, if !mailbox.is_closed() => mailbox.close(),
            Ok(()) = outdated.changed() => mailbox.cache.clear(),
            Some(first) = pending.next() => {
                // Together, so that the guest thread wakes once.
                let others = iter::from_fn(|| pending.next().now_or_never().flatten());
                let (replies, missed): (Vec<_>, Vec<_>) = iter::once(first).chain(others).unzip();
                mailbox.post(replies);
                let missed = missed.into_iter().flatten().take(LOADS_MAX - loads.len());
                loads.extend(missed.map(|miss| file.load_cache(&mailbox.cache, miss)));
            }
            Some(()) = loads.next() => {}
            () = async {}, if has_full_batch => {
                // The LUN and the client then work on one batch while the next starts here.
                has_full_batch = false;
                lunfs_core::yield_now().await;
            }
            count @ 1.. = received.recv_many(&mut batch, BATCH_MAX) => {
                has_full_batch = count == BATCH_MAX;
                let commands = batch.drain(..).filter_map(|it| permits.end_or_pass(file, it));
                let cache = &mailbox.cache;
                let context = Context { file, cache, permits: &permits, gone: &gone };
                pending.extend(commands.map(|it| execute(context, &answer, it)));
            }
        }
    };
    // These writes may have been acknowledged already, so the next client's flush must cover them.
    while let Ok(command) = received.try_recv() {
        permits.end_or_pass(file, command);
    }
    // Nobody gets their results, and a source may never answer.
    gone.raise();
    // Pending operations may wait for permits and for loads, and may create new permits.
    permits.clear();
    drop(mailbox.take());
    let finishing = async {
        while pending.next().await.is_some() {
            permits.clear();
        }
    };
    tokio::join!(finishing, loads.count());
    outcome.map_err(|_| io::Error::other("no thread could be started"))?
}

fn warn_no_uring(error: io::Error) {
    tracing::warn!(event = "export", "no io_uring, so guest I/O is copied: {error}");
}

/// Executes a command. Also returns the access if the map cache could have served it.
async fn execute<R: GuestRequest>(
    Context { file, cache, permits, gone }: Context<'_>,
    answer: &impl AsyncFn(R::Message) -> Option<R::Answer>,
    command: Command<R>,
) -> (Reply<R>, Option<CacheMiss>) {
    let mut missed = None;
    let reply = match command {
        Command::Map { tag, at, len, is_write } => {
            let range = at..at + u64::from(len);
            match file.map_direct(cache, range.clone(), is_write).await {
                Ok(direct) => {
                    missed = direct.as_ref().map(|_| CacheMiss { range, is_write });
                    Reply::Permit(tag, direct.map(|direct| permits.begin(tag, direct)))
                }
                Err(error) => failure(file, tag, &error),
            }
        }
        Command::Io(tag, op) => {
            let forwarded = execute_forwarded(file, cache, op, &mut missed);
            match file.volume.interruptible(gone, forwarded).await {
                Ok(read) => Reply::Done(tag, Ok(read)),
                Err(error) => failure(file, tag, &error),
            }
        }
        Command::Message(it) => Box::pin(answer(it)).await.map_or(Reply::Stopped, Reply::Answer),
        Command::EndDirect(..) | Command::EndCached(..) | Command::CommitTimes => {
            unreachable!("handled on arrival")
        }
    };
    (reply, missed)
}

async fn execute_forwarded(
    file: &ExportedFile,
    cache: &Arc<MapCache>,
    op: Op,
    missed: &mut Option<CacheMiss>,
) -> lunfs_core::Result<Vec<Buffer>> {
    // The rarer operations are boxed, since they would bloat the future of every write.
    let is_durable = match op {
        Op::Read { at, len } => return Box::pin(file.read(at, len)).await,
        Op::Write { at, pieces, is_durable, is_declined } => {
            let end = at + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
            *missed = file
                .write(at, pieces, is_declined)
                .await?
                .then_some(CacheMiss { range: at..end, is_write: true });
            is_durable
        }
        Op::Zero { at, len, allocate, is_durable } => {
            file.zero(at, len, allocate).await?;
            is_durable
        }
        Op::Flush => true,
    };
    if is_durable {
        file.flush_for_client().await?;
        file.permit_flushes(cache);
    }
    Ok(Vec::new())
}

fn failure<R: GuestRequest>(file: &ExportedFile, tag: usize, error: &Error) -> Reply<R> {
    match error.kind {
        Kind::NoSpace => {
            file.counts.note_no_space();
            tracing::warn!(event = "export", "a guest waits for space: {error}");
            Reply::Done(tag, Err(Failure::NoSpace))
        }
        Kind::Stopped | Kind::Interrupted => Reply::Stopped,
        _ => {
            tracing::error!(event = "operation_failed", kind = ?error.kind, "{error}");
            Reply::Done(tag, Err(Failure::Io))
        }
    }
}

/// The outstanding permits, by tag. Each holds the file's lock and blocks during direct I/O.
#[derive(Default)]
struct Permits(RefCell<BTreeMap<usize, DirectIo>>);

impl Permits {
    /// Permits direct I/O until a command ends it.
    fn begin(&self, tag: usize, permit: DirectPermit) -> Permit {
        let direct = match permit {
            DirectPermit::Mapped(direct) => *direct,
            DirectPermit::Cached(cached) => return Permit::FromCache(cached),
        };
        let (segments, until) = (direct.segments.clone(), direct.until);
        self.0.borrow_mut().insert(tag, direct);
        Permit::FromCore { segments, until }
    }

    /// Executes a command that has no reply, and returns any other.
    fn end_or_pass<R: GuestRequest>(
        &self,
        file: &ExportedFile,
        command: Command<R>,
    ) -> Option<Command<R>> {
        match command {
            Command::EndDirect(tag, end) => {
                let direct = self.0.borrow_mut().remove(&tag);
                direct.into_iter().for_each(|it| it.end(&end));
            }
            Command::EndCached(write, end) => {
                file.volume.data.end_direct(DirectPermit::Cached(write), &end);
            }
            Command::CommitTimes => file.commit_times_later(),
            _ => return Some(command),
        }
        None
    }

    /// Releases all permits after the connection has ended. Any of its writes may have landed.
    pub fn clear(&self) {
        self.0.take().into_values().for_each(DirectIo::complete_write);
    }
}
