//! Reservation commands. Each is a task of the world, so it outlives a pause or the death of its
//! process.

use std::rc::Rc;

use lunfs_core::env::{
    Assurances, Clock, Fabric, FenceError, Instant, IoError, IoFuture, PathId, ReservationStatus,
    ReservationType, Reservations,
};
use lunfs_format::ReservationKey;
use lunfs_testkit::Nexus;

use super::{PATH_CHECK, PROMPT};
use crate::clock::HostClock;
use crate::executor::Owner;
use crate::lun::faults::{Execution, Fate, MILLISECOND, SECOND};
use crate::lun::reply::{Reply, reply};
use crate::lun::{HostLun, SharedLun};

/// How long after its failure a command may still execute.
const LATE_MAX: u64 = 12 * SECOND;

/// A command, with the arguments of its method in `Reservations`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "see the trait")]
pub enum ReservationCommand {
    Status,
    ReadKey(PathId),
    Register(PathId, ReservationKey),
    Unregister(PathId, ReservationKey),
    Reserve(ReservationKey, ReservationType),
    Preempt(ReservationKey, Option<ReservationKey>, ReservationType),
    AwaitAborts(ReservationKey),
}

/// What the checkers learn about a command.
#[derive(Clone, Copy, Debug)]
pub enum CommandEvent {
    /// It was submitted.
    Submitted(ReservationCommand),
    /// A REGISTER took effect.
    Registered,
    /// A command ended the reservation.
    ReservationEnded,
    /// The keys were read by a command submitted at this time of the world and of its host.
    StatusRead(u64, Instant),
}

/// The result of a command: the status, or the key of a path.
type Answer = Result<(ReservationStatus, Option<ReservationKey>), IoError>;

/// Selects commands, and then acts once. The action may dictate the fate of the command.
pub(super) type Trigger = (fn(ReservationCommand) -> bool, u32, Box<dyn FnOnce() -> Option<Fate>>);

pub(super) struct Pending {
    pub owner: Owner,
    pub began: u64,
    command: ReservationCommand,
    /// Set once it has been sent.
    pub nexus: Option<Nexus>,
    pub is_in_kernel: bool,
}

/// The reservations as one process sees them.
#[derive(Clone)]
pub struct HostReservations {
    pub(in crate::lun) lun: Rc<SharedLun>,
    pub(in crate::lun) owner: Owner,
    pub(in crate::lun) machine: usize,
    pub(in crate::lun) clock: HostClock,
}

impl ReservationCommand {
    /// The path of a command that follows all earlier ones of that path.
    fn path(self) -> Option<usize> {
        match self {
            Self::ReadKey(path) | Self::Register(path, _) | Self::Unregister(path, _) => {
                Some(path.0 as usize)
            }
            Self::Status | Self::Reserve(..) | Self::Preempt(..) | Self::AwaitAborts(_) => None,
        }
    }
}

impl SharedLun {
    /// Calls `action` when `owner` submits the `countdown`-th next command that `is_wanted`.
    pub fn arm_command(
        &self,
        owner: Owner,
        is_wanted: fn(ReservationCommand) -> bool,
        countdown: u32,
        action: impl FnOnce() -> Option<Fate> + 'static,
    ) {
        self.array_mut().triggers.insert(owner, (is_wanted, countdown, Box::new(action)));
    }

    pub(in crate::lun) fn disarm_commands(&self) {
        self.array_mut().triggers.clear();
    }

    /// Whether a REGISTER of this process may still take effect on a nexus that can carry a write.
    pub fn may_register(&self, owner: Owner) -> bool {
        let array = self.array();
        let exists =
            |nexus| array.machines.iter().flat_map(|it| &it.paths).any(|it| it.nexus == nexus);
        array.pending.values().any(|pending| {
            pending.owner == owner
                && matches!(pending.command, ReservationCommand::Register(..))
                && pending.nexus.is_none_or(exists)
        })
    }
}

impl HostReservations {
    fn submit(&self, command: ReservationCommand) -> impl Future<Output = Answer> + use<> {
        self.report(CommandEvent::Submitted(command));
        let (owner, began) = (self.owner, self.lun.executor.now());
        let mut array = self.lun.array_mut();
        array.next_command += 1;
        let number = array.next_command;
        array
            .pending
            .insert(number, Pending { owner, began, command, nexus: None, is_in_kernel: true });
        drop(array);
        let submitted = CommandEvent::StatusRead(began, self.clock.now());
        let (fate, (sender, answer)) = (self.draw_fate(command), reply());
        let task = Task { host: self.clone(), number, command, began, sender };
        self.lun.executor.spawn(Owner::WORLD, task.run(fate));
        let host = self.clone();
        async move {
            let answer = answer.await;
            if command == ReservationCommand::Status && answer.is_ok() {
                host.report(submitted);
            }
            answer
        }
    }

    fn change(&self, command: ReservationCommand) -> IoFuture<Result<(), IoError>> {
        let answer = self.submit(command);
        Box::pin(async { answer.await.map(drop) })
    }

    fn draw_fate(&self, command: ReservationCommand) -> Fate {
        let (rates, rng) = (self.lun.rates(), &self.lun.rng);
        // Commands that change something are rare, and their faults matter most.
        let is_read =
            matches!(command, ReservationCommand::Status | ReservationCommand::ReadKey(_));
        let hits = |rate: u32| rng.hits(if is_read { rate / 8 } else { rate });
        match self.pull_trigger(command) {
            Some(fate) => fate,
            None if hits(rates.command_in_doubt) => Fate::InDoubt(Execution::draw(rng)),
            None if hits(rates.command_failed) => Fate::Failed,
            None => Fate::Usual,
        }
    }

    fn pull_trigger(&self, command: ReservationCommand) -> Option<Fate> {
        let mut array = self.lun.array_mut();
        let (is_wanted, countdown, _) = array.triggers.get_mut(&self.owner)?;
        *countdown -= u32::from(is_wanted(command));
        let is_due = *countdown == 0;
        let (_, _, action) = is_due.then(|| array.triggers.remove(&self.owner))??;
        drop(array);
        action()
    }

    fn report(&self, event: CommandEvent) {
        let observer = self.lun.observer.borrow().clone();
        observer.inspect(|observer| observer.command(self.owner, event));
    }
}

impl Reservations for HostReservations {
    fn device_identity(&self) -> String {
        "naa.simulated".into()
    }

    /// Every array claims to abort. The volume says whether this one does.
    fn assurances(&self) -> Assurances {
        Assurances::ALL
    }

    fn keys_of_initiator(&self) -> IoFuture<Result<Vec<ReservationKey>, IoError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn await_aborts(&self, key: ReservationKey) -> IoFuture<Result<(), IoError>> {
        self.change(ReservationCommand::AwaitAborts(key))
    }

    fn lock_paths(&self) -> Result<bool, FenceError> {
        let user = self.lun.user_of(self.machine).unwrap_or(self.owner);
        self.lun.array_mut().machines[self.machine].locked_by = Some(user);
        Ok(user == self.owner)
    }

    fn paths(&self) -> Vec<PathId> {
        let (array, now) = (self.lun.array(), self.lun.executor.now());
        let paths = (0..).zip(&array.machines[self.machine].paths);
        let listed =
            paths.filter(|(_, path)| !(path.down.start + PATH_CHECK..path.down.end).contains(&now));
        listed.map(|(number, _)| PathId(number)).collect()
    }

    fn status(&self) -> IoFuture<Result<ReservationStatus, IoError>> {
        let answer = self.submit(ReservationCommand::Status);
        Box::pin(async { Ok(answer.await?.0) })
    }

    /// The simulated array has one controller.
    fn status_on(&self, _: PathId) -> IoFuture<Result<ReservationStatus, IoError>> {
        self.status()
    }

    fn test_write(&self, path: PathId) -> IoFuture<Result<(), IoError>> {
        let array = self.lun.array();
        let is_admitted = array.admits(&array.machines[self.machine].paths[path.0 as usize]);
        let result = is_admitted.then_some(()).ok_or(IoError::Refused("no key".into()));
        Box::pin(async { result })
    }

    fn best_path(&self, usable: &[PathId]) -> Option<PathId> {
        let (array, now) = (self.lun.array(), self.lun.executor.now());
        let mut usable = usable.to_vec();
        self.lun.rng.shuffle(&mut usable);
        let down = |path: &PathId| &array.machines[self.machine].paths[path.0 as usize].down;
        usable
            .into_iter()
            .min_by_key(|path| (down(path).start + PROMPT..down(path).end).contains(&now))
    }

    fn write_once(
        &self,
        path: PathId,
        at: u64,
        data: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        HostLun::new(&self.lun, self.owner, &self.clock).write_once(
            path.0 as usize,
            at,
            data,
            until,
        )
    }

    fn fabric(&self) -> Fabric {
        let super::Array { machines, registrations, .. } = &mut *self.lun.array_mut();
        let machine = &mut machines[self.machine];
        let keys = machine.paths.iter().map(|path| registrations.key_of(path.nexus)).collect();
        let now = (keys, registrations.status().reservation);
        machine.attentions +=
            u64::from(std::mem::replace(&mut machine.noticed, now) != machine.noticed);
        Fabric { attentions: machine.attentions, ..Fabric::default() }
    }

    fn registered_key(&self, path: PathId) -> IoFuture<Result<Option<ReservationKey>, IoError>> {
        let answer = self.submit(ReservationCommand::ReadKey(path));
        Box::pin(async { Ok(answer.await?.1) })
    }

    fn register(&self, path: PathId, key: ReservationKey) -> IoFuture<Result<(), IoError>> {
        self.lun.array_mut().owners.insert(key, self.owner);
        self.change(ReservationCommand::Register(path, key))
    }

    fn unregister(&self, path: PathId, key: ReservationKey) -> IoFuture<Result<(), IoError>> {
        self.change(ReservationCommand::Unregister(path, key))
    }

    fn reserve(&self, key: ReservationKey, kind: ReservationType) -> IoFuture<Result<(), IoError>> {
        self.change(ReservationCommand::Reserve(key, kind))
    }

    fn preempt(
        &self,
        key: ReservationKey,
        victim: Option<ReservationKey>,
        kind: ReservationType,
    ) -> IoFuture<Result<(), IoError>> {
        self.change(ReservationCommand::Preempt(key, victim, kind))
    }
}

/// One command from its submission to its last effect. It ends early if it is no longer pending.
struct Task {
    host: HostReservations,
    number: u64,
    command: ReservationCommand,
    began: u64,
    sender: Reply<Answer>,
}

impl Task {
    async fn run(self, fate: Fate) {
        self.perform(fate).await;
        self.host.lun.array_mut().pending.remove(&self.number);
    }

    async fn perform(&self, fate: Fate) -> Option<()> {
        let lun = &self.host.lun;
        self.wait_for_turn().await;
        let (nexus, fate) = match self.choose_path() {
            Ok(nexus) => (nexus, fate),
            Err(nexus) => (nexus, Fate::InDoubt(Execution::Never)),
        };
        lun.array_mut().pending.get_mut(&self.number)?.nexus = Some(nexus);
        self.travel().await?;
        let answer = match fate {
            Fate::Failed => Err(IoError::Failed("the simulated array is busy".into())),
            Fate::InDoubt(execution) => {
                if execution == Execution::Early {
                    drop(self.execute(nexus));
                }
                lun.executor.sleep(lun.rng.below(2 * SECOND)).await;
                Err(IoError::InDoubt("the simulated command timed out".into()))
            }
            _ => {
                self.command.path().inspect(|_| lun.abort_failed(nexus));
                let mut answer = self.execute(nexus);
                if let (
                    ReservationCommand::Preempt(..) | ReservationCommand::AwaitAborts(_),
                    Ok(_),
                ) = (self.command, &answer)
                {
                    answer = lun.await_aborts().await.and(answer);
                }
                self.travel().await?;
                // The reservation is read by a second command.
                if let Ok((status, _)) = &mut answer {
                    status.reservation = lun.reservation_status().reservation;
                }
                answer
            }
        };
        self.answer(answer)?;
        if fate == Fate::InDoubt(Execution::Late) {
            lun.executor.sleep(lun.rng.below(LATE_MAX >> lun.rng.below(8))).await;
            lun.array().pending.get(&self.number)?;
            lun.array_mut().late_commands += 1;
            drop(self.execute(nexus));
        }
        Some(())
    }

    /// Waits for the end of a pause, and for the earlier SCSI commands of the path.
    async fn wait_for_turn(&self) {
        let HostReservations { lun, owner, machine, .. } = &self.host;
        while let Some(end) = lun.executor.paused_until(*owner) {
            lun.executor.sleep_until(end + 1).await;
        }
        let Some(path) = self.command.path() else { return };
        let nexus = Some(lun.array().machines[*machine].paths[path].nexus);
        let is_busy = || {
            let (array, inner) = (lun.array(), lun.inner.borrow());
            let is_here = |other: &Pending| {
                let is_local = array.machine_of[&other.owner] == *machine;
                other.nexus == nexus || (is_local && other.command.path() == Some(path))
            };
            let mut requests = inner.ops.values().filter(|op| op.began <= self.began);
            array
                .pending
                .range(..self.number)
                .any(|(_, other)| other.is_in_kernel && is_here(other))
                || requests.any(|op| {
                    let is_local = array.machine_of.get(&op.owner) == Some(machine);
                    let is_here = op.nexus == nexus || (is_local && op.command.path == Some(path));
                    op.command.is_scsi && is_here && op.reply.is_some()
                })
        };
        let mut pause = MILLISECOND;
        while is_busy() {
            lun.executor.sleep(pause).await;
            pause = (2 * pause).min(100 * MILLISECOND);
        }
    }

    /// `Err`: the path is down.
    fn choose_path(&self) -> Result<Nexus, Nexus> {
        let (lun, array) = (&self.host.lun, self.host.lun.array());
        let mut paths: Vec<_> = array.machines[self.host.machine].paths.iter().collect();
        match self.command.path() {
            Some(path) => paths = vec![paths[path]],
            None => lun.rng.shuffle(&mut paths),
        }
        let key = match self.command {
            ReservationCommand::Reserve(key, _)
            | ReservationCommand::Preempt(key, ..)
            | ReservationCommand::AwaitAborts(key) => Some(key),
            _ => None,
        };
        let up = paths.iter().filter(|path| !path.down.contains(&lun.executor.now()));
        let best =
            up.min_by_key(|path| key.is_some() && array.registrations.key_of(path.nexus) != key);
        best.map(|path| path.nexus).ok_or(paths[0].nexus)
    }

    /// One way between machine and array.
    async fn travel(&self) -> Option<()> {
        let lun = &self.host.lun;
        let start = lun.inner.borrow().stall_end(self.host.owner).max(lun.executor.now());
        lun.executor.sleep_until(start + lun.rng.below(MILLISECOND << lun.rng.below(4))).await;
        lun.array().pending.contains_key(&self.number).then_some(())
    }

    fn answer(&self, answer: Answer) -> Option<()> {
        let (lun, now) = (&self.host.lun, self.host.lun.executor.now());
        let has_failed = !matches!(answer, Ok(_) | Err(IoError::Refused(_)));
        if has_failed || now - self.began > PROMPT {
            lun.note_trouble(self.host.owner, now);
        }
        if let (true, Err(error)) = (has_failed, &answer) {
            lun.narrate(self.host.owner, || format!("{:x?}: {error}", self.command));
        }
        self.sender.send(answer);
        lun.array_mut().pending.get_mut(&self.number)?.is_in_kernel = false;
        Some(())
    }

    fn execute(&self, nexus: Nexus) -> Answer {
        use ReservationCommand::{
            AwaitAborts, Preempt, ReadKey, Register, Reserve, Status, Unregister,
        };
        let HostReservations { lun, owner, machine, .. } = &self.host;
        let (now, mut array) = (lun.executor.now(), lun.array_mut());
        if let Status | ReadKey(_) = self.command {
            return Ok((array.registrations.status(), array.registrations.key_of(nexus)));
        }
        let mut removed = Ok(Vec::new());
        let has_ended = array.change(now, |array| match self.command {
            Register(_, key) => array.register(nexus, key),
            Unregister(_, key) => array.unregister(nexus, key),
            Reserve(key, kind) => removed = array.reserve(nexus, key, kind).map(|()| Vec::new()),
            Preempt(key, victim, kind) => removed = array.preempt(nexus, key, victim, kind),
            AwaitAborts(key) if array.key_of(nexus) != Some(key) => {
                removed = Err(IoError::Refused("the path has another key".into()));
            }
            Status | ReadKey(_) | AwaitAborts(_) => {}
        });
        if let Register(path, _) = self.command {
            array.machines[*machine].paths[path.0 as usize].registered_at = now;
        }
        let may_write = array.machines[*machine].paths.iter().any(|path| path.nexus == nexus);
        drop(array);
        lun.trace(
            *owner,
            "command",
            nexus.0.into(),
            0,
            if removed.is_ok() { "" } else { "refused" },
        );
        lun.narrate(*owner, || format!("{:x?} over {nexus:?}: {removed:?}", self.command));
        // As in `may_register`: no later write takes a nexus that a new session has replaced.
        if matches!(self.command, Register(..)) && may_write {
            self.host.report(CommandEvent::Registered);
        }
        if has_ended {
            self.host.report(CommandEvent::ReservationEnded);
        }
        lun.begin_abort(&removed?);
        Ok(Default::default())
    }
}
