//! The core thread's side of a connection: it executes the commands of the guest thread.
//!
//! Commands arrive in order on a channel, and replies return through a `Mailbox`. A permit is taken
//! back as it arrives, so before any later flush. All other commands run concurrently.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::{io, iter};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lunfs_core::{DirectIo, DirectPermit, Error, Interrupt, Kind};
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

/// Commands that start before their I/O is submitted.
const BATCH_MAX: usize = 8;

/// What the commands of one connection share.
#[derive(Clone, Copy)]
struct Context<'a> {
    file: &'a ExportedFile,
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
    let direct = file.direct.as_ref();
    let uring = direct.and_then(|lun| GuestUring::new(lun.source()).map_err(warn_no_uring).ok());
    let mut pipeline = Pipeline::new(Arc::clone(mailbox), commands, uring);
    if let Some(lun) = direct {
        pipeline = pipeline.with_flusher(Flusher::new(lun.source()));
    }
    let frontend = frontend(pipeline);
    POOL.least_loaded()?.push(Box::new(Served { frontend, result: None, exit }));

    let (permits, gone) = (Permits::default(), Rc::new(Interrupt::of_sources()));
    let mut pending = FuturesUnordered::new();
    let (mut ended, mut batch, mut has_full_batch) = (pin!(ended), Vec::new(), false);
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut exited => break outcome,
            () = &mut ended, if !mailbox.is_closed() => mailbox.close(),
            Some(first) = pending.next() => {
                // Together, so that the guest thread wakes once.
                let others = iter::from_fn(|| pending.next().now_or_never().flatten());
                let replies = Vec::from_iter(iter::once(first).chain(others).flatten());
                if !replies.is_empty() {
                    mailbox.post(replies);
                }
            }
            () = async {}, if has_full_batch => {
                // The LUN and the client then work on one batch while the next starts here.
                has_full_batch = false;
                lunfs_core::yield_now().await;
            }
            count @ 1.. = received.recv_many(&mut batch, BATCH_MAX) => {
                has_full_batch = count == BATCH_MAX;
                let commands = batch.drain(..).filter_map(|it| permits.end_or_pass(file, it));
                let context = Context { file, permits: &permits, gone: &gone };
                pending.extend(commands.map(|it| execute(context, &answer, it)));
            }
        }
    };
    // These writes may have been acknowledged already, so the next client's flush must cover them.
    while let Ok(command) = received.try_recv() {
        if let Some(Command::Replenish) = permits.end_or_pass(file, command) {
            file.cache.end_replenishing();
        }
    }
    // Nobody gets their results, and a source may never answer.
    gone.raise();
    // Pending operations may wait for permits, and may create new ones.
    permits.clear();
    drop(mailbox.take());
    while pending.next().await.is_some() {
        permits.clear();
    }
    outcome.map_err(|_| io::Error::other("no thread could be started"))?
}

fn warn_no_uring(error: io::Error) {
    tracing::warn!(event = "export", "no io_uring, so guest I/O is copied: {error}");
}

/// Executes a command, and returns its reply if it has one.
async fn execute<R: GuestRequest>(
    Context { file, permits, gone }: Context<'_>,
    answer: &impl AsyncFn(R::Message) -> Option<R::Answer>,
    command: Command<R>,
) -> Option<Reply<R>> {
    Some(match command {
        Command::Map(tag, io) => match file.map_direct(io).await {
            Ok(direct) => Reply::Permit(tag, direct.map(|direct| permits.begin(tag, direct))),
            Err(error) => failure(file, tag, &error),
        },
        Command::Replenish => {
            file.replenish().await;
            return None;
        }
        Command::Io(tag, op) => {
            match file.volume.interruptible(gone, execute_forwarded(file, op)).await {
                Ok(read) => Reply::Done(tag, Ok(read)),
                Err(error) => failure(file, tag, &error),
            }
        }
        Command::Message(it) => Box::pin(answer(it)).await.map_or(Reply::Stopped, Reply::Answer),
        Command::EndDirect(..) | Command::EndCached(..) | Command::CommitTimes => {
            unreachable!("handled on arrival")
        }
    })
}

async fn execute_forwarded(file: &ExportedFile, op: Op) -> lunfs_core::Result<Vec<Buffer>> {
    // The rarer operations are boxed, since they would bloat the future of every flush.
    let is_durable = match op {
        Op::Read { at, len } => return Box::pin(file.read(at, len)).await,
        Op::Write { at, pieces, is_durable, is_declined } => {
            Box::pin(file.write(at, pieces, is_declined)).await?;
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
        file.permit_flushes();
    }
    Ok(Vec::new())
}

fn failure<R: GuestRequest>(file: &ExportedFile, tag: usize, error: &Error) -> Reply<R> {
    match error.kind {
        Kind::NoSpace => {
            file.note_no_space(error);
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
                file.volume.data.end_direct(DirectPermit::Cached(write), end);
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
