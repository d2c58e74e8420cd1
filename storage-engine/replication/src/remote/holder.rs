//! The replicas that a core holds, as targets use them: those of other nodes by sessions, its own by call. All of them
//! are asked who they are first (PROTOCOL R1, R6).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Instant, Link, Message, World};
use ashlar_store::ShardId;
use ashlar_store::lane::{Memory, ReadData};
use futures_util::future::{Either, select};
use uuid::Uuid;

use super::code;
use super::guard::{Guard, Ledger, Tenant};
use super::held::HeldPeer;
use super::message::{
    Address, Answer, Change, Greeting, Hello, Numbered, PROTOCOL, Question, Request, written,
};
use crate::local::LocalPeer;
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Kind, Peer, PeerError, Update};

/// Requests of one core of a process that are under way at a time. The rest waits in its connection.
const REQUESTS_MAX: u32 = 1024;

/// How long a process that has connected may take to say who it is.
const GREETING_MAX: Duration = Duration::from_secs(5);

/// Processes of a node that are remembered: the one that lives, and some that may be heard late.
const PROCESSES_KEPT: usize = 4;

/// Who a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Its cluster: others are refused.
    pub cluster: Uuid,
    /// Its node.
    pub node: Uuid,
    /// The process itself.
    pub instance: Uuid,
}

/// See the module.
pub struct Holder<W: World, L> {
    world: W,
    ledger: L,
    own: Identity,
    started: Instant,
    replicas: RefCell<BTreeMap<(ReplicaId, u32), Held<W>>>,
    guards: RefCell<BTreeMap<Uuid, Rc<Guard>>>,
    /// By node and process: what was promised to one that lives holds also if one that is dead is heard late.
    tenants: RefCell<BTreeMap<(Uuid, Uuid), Rc<Tenant>>>,
}

struct Held<W: World> {
    shard: ShardId,
    peer: Rc<LocalPeer<W>>,
}

impl<W: World, L: Ledger> Holder<W, L> {
    /// Holds nothing yet.
    pub fn new(world: W, ledger: L, own: Identity) -> Rc<Self> {
        let started = world.now();
        Rc::new(Self {
            world,
            ledger,
            own,
            started,
            replicas: RefCell::default(),
            guards: RefCell::default(),
            tenants: RefCell::default(),
        })
    }

    /// Lets targets use a shard of a replica.
    pub fn hold(&self, replica: ReplicaId, shard: ShardId, peer: Rc<LocalPeer<W>>) {
        self.replicas.borrow_mut().insert((replica, shard.index), Held { shard, peer });
    }

    /// A shard of a replica is held here.
    pub fn has(&self, replica: ReplicaId, shard: u32) -> bool {
        self.replicas.borrow().contains_key(&(replica, shard))
    }

    /// Lets go of what is not to be held any more: whoever uses it finds it gone.
    pub fn let_go(&self, is_gone: impl Fn(ReplicaId, ShardId, &LocalPeer<W>) -> bool) {
        let gone: Vec<_> = {
            let mut replicas = self.replicas.borrow_mut();
            replicas.extract_if(.., |(replica, _), held| is_gone(*replica, held.shard, &held.peer)).collect()
        };
        drop(gone);
    }

    /// Lets go of everything of a volume that was deleted. Of who took it over, only the ledger knows then.
    pub fn forget(&self, volume: Uuid) {
        self.let_go(|_, shard, _| shard.segment.volume == volume);
        self.guards.borrow_mut().remove(&volume);
    }

    fn guard(&self, volume: Uuid) -> Rc<Guard> {
        let mut guards = self.guards.borrow_mut();
        let is_lax = self.world.bug(Bug::AcceptOldEpoch);
        let new = || Guard::new(volume, self.ledger.last(volume), self.started, is_lax);
        Rc::clone(guards.entry(volume).or_insert_with(new))
    }

    pub(super) fn tenant(&self, node: Uuid, instance: Uuid) -> Rc<Tenant> {
        let mut tenants = self.tenants.borrow_mut();
        if let Some(known) = tenants.get(&(node, instance)) {
            return Rc::clone(known);
        }
        let new = Tenant::new(node, instance);
        let of_node = (node, Uuid::nil())..=(node, Uuid::max());
        let former = tenants.range(of_node).map(|(key, former)| (former.promised_until(), *key));
        // The one that was heard least of late is dead for long.
        if let (PROCESSES_KEPT.., Some((_, oldest))) = (former.clone().count(), former.min()) {
            tenants.remove(&oldest);
        }
        tenants.insert((node, instance), Rc::clone(&new));
        new
    }

    /// This node takes a volume over itself: at return no other target can do anything here any more.
    ///
    /// # Errors
    /// Another target has a newer epoch.
    pub async fn take_over(&self, volume: Uuid, epoch: u32) -> Result<(), PeerError> {
        let own = self.tenant(self.own.node, self.own.instance);
        self.guard(volume).fence(&self.world, &self.ledger, epoch, &own).await
    }

    /// A shard that is held here, for the target of `epoch`.
    ///
    /// # Errors
    /// It is not here.
    pub fn peer(&self, replica: ReplicaId, shard: u32, epoch: u32) -> Result<HeldPeer<W>, PeerError> {
        let replicas = self.replicas.borrow();
        let Some(held) = replicas.get(&(replica, shard)) else {
            return Err(absent(replica, shard));
        };
        Ok(HeldPeer::new(Rc::clone(&held.peer), self.guard(held.shard.segment.volume), epoch))
    }

    /// Serves a process that has connected, until the connection breaks.
    pub async fn serve<K: Link<Buffer = W::Buffer>>(self: Rc<Self>, link: K) {
        // Whoever says nothing takes the place of somebody who would.
        let first = match select(pin!(link.receive()), pin!(self.world.sleep(GREETING_MAX))).await {
            Either::Left((Ok(first), _)) => first,
            _ => return,
        };
        let (tenant, core) = match self.greet(&first.head) {
            Ok(both) => both,
            Err(why) => {
                tracing::warn!(why, "a connection of another node is refused");
                let _gone = link.send(&written(&Greeting::Refused { why }), None).await;
                // It is sent by and by, unless the connection ends before that: whoever reads it ends it.
                select(pin!(link.receive()), pin!(self.world.sleep(GREETING_MAX))).await;
                return;
            }
        };
        let Some((caller, session)) = tenant.begin(core).await else { return };
        let welcome = written(&Greeting::Welcome { instance: self.own.instance });
        if link.send(&welcome, None).await.is_err() {
            return;
        }
        let link = Rc::new(link);
        while let Ok(message) = link.receive().await {
            caller.below(REQUESTS_MAX).await;
            // Asked last, with nothing to wait for after it: a newer session must not find anything that begins late.
            if !caller.is_newest(session) {
                break;
            }
            let Some(Numbered { id, body }) = code::whole(&message.head) else {
                tracing::warn!(node = %tenant.node, "a message of another node makes no sense");
                break;
            };
            if let Request::Ask { address, question: Question::Committed { version } } = body {
                // In the order in which they come, and without an answer.
                if let Ok(peer) = self.peer(address.replica, address.shard, address.epoch) {
                    peer.committed(version);
                }
                continue;
            }
            let under_way = caller.request();
            let (holder, tenant, link) = (Rc::clone(&self), Rc::clone(&tenant), Rc::clone(&link));
            self.world.spawn(async move {
                let (body, data) = holder.answer(&tenant, body, message).await;
                drop(under_way);
                // If it breaks, whoever asked asks again.
                let _gone = link.send(&written(&Numbered { id, body }), data).await;
            });
        }
        link.close();
    }

    /// Who has connected, or why that is refused.
    fn greet(&self, head: &[u8]) -> Result<(Rc<Tenant>, u16), String> {
        let Hello { protocol, cluster, node, instance, core } =
            code::whole(head).ok_or("it does not begin with a greeting")?;
        if protocol != PROTOCOL {
            return Err(format!(
                "node {node} speaks version {protocol} of the protocol, and this one {PROTOCOL}"
            ));
        }
        if cluster != self.own.cluster {
            return Err(format!("node {node} is of cluster {cluster}, and this one of {}", self.own.cluster));
        }
        Ok((self.tenant(node, instance), core))
    }

    async fn answer(
        &self,
        tenant: &Rc<Tenant>,
        request: Request,
        message: Message<W::Buffer>,
    ) -> (Answer, Option<DataOf<W>>) {
        match request {
            Request::Renew => (Answer::Renewed { fenced: tenant.promise(self.world.now()) }, None),
            Request::TakeOver { volume, epoch, shards } => {
                let guard = self.guard(volume);
                if let Err(error) = guard.fence(&self.world, &self.ledger, epoch, tenant).await {
                    return (Answer::Failed { error }, None);
                }
                let replicas = self.replicas.borrow();
                let shards = shards.iter().map(|key| replicas.get(key).map(|held| held.peer.volatile()));
                (Answer::Taken { instance: self.own.instance, shards: shards.collect() }, None)
            }
            Request::Release { volume, epoch } => {
                self.guard(volume).release(tenant, epoch);
                (Answer::Done, None)
            }
            Request::Ask { address, question } => match self.ask(address, question, message.data).await {
                Ok(answered) => answered,
                Err(error) => (Answer::Failed { error }, None),
            },
        }
    }

    async fn ask(
        &self,
        address: Address,
        question: Question,
        data: Option<W::Buffer>,
    ) -> Result<(Answer, Option<DataOf<W>>), PeerError> {
        let peer = self.peer(address.replica, address.shard, address.epoch)?;
        let answer = match question {
            Question::Report => Answer::Report { report: peer.report().await? },
            Question::Apply { extent, version, origin, order, change } => {
                let kind = kind::<W>(change, data)?;
                peer.apply(&Update { extent, version, origin, order, kind }).await?;
                Answer::Done
            }
            // Who asks waits for this replica, not for the hosts that have this node's buffers. There are so many
            // requests at most.
            Question::Read { extent, blocks } => match peer.read(extent, blocks, Memory::Spare).await? {
                ReadData::Zeroes => Answer::Zeroes,
                ReadData::Buffer(buffer) => return Ok((Answer::Bytes, Some(buffer.freeze()))),
            },
            Question::ReadUnverified { extent, blocks } => {
                let (buffer, sums) = peer.read_unverified(extent, blocks).await?;
                return Ok((Answer::Unverified { sums }, Some(buffer.freeze())));
            }
            Question::Checksums { extent } => Answer::Checksums { sums: peer.checksums(extent).await? },
            Question::Digest { extent, blocks } => {
                Answer::Digest { digest: peer.digest(extent, blocks).await? }
            }
            Question::Committed { version } => {
                peer.committed(version);
                Answer::Done
            }
            Question::SetBase { base } => {
                peer.set_base(base).await?;
                Answer::Done
            }
            Question::SetSingle { single } => {
                peer.set_single(single).await?;
                Answer::Done
            }
            Question::Flush => {
                peer.flush().await?;
                Answer::Done
            }
            Question::Forget => {
                peer.forget().await?;
                Answer::Done
            }
        };
        Ok((answer, None))
    }
}

/// A shard is not where it is asked for. Never taken for one that has nothing (PROTOCOL R4).
pub(super) fn absent(replica: ReplicaId, shard: u32) -> PeerError {
    PeerError::Stopped { cause: format!("its node has no shard {shard} of replica {replica}") }
}

/// What a change does, if its bytes and checksums are as many as its blocks.
fn kind<W: World>(change: Change, data: Option<W::Buffer>) -> Result<Kind<DataOf<W>>, PeerError> {
    Ok(match (change, data) {
        (Change::Write { blocks, checksums }, Some(data))
            if data.len() == blocks.count() as usize * BLOCK_BYTES
                && checksums.len() == blocks.count() as usize =>
        {
            Kind::Write { blocks, checksums, data: data.freeze() }
        }
        (Change::Zero { blocks }, None) => Kind::Zero(blocks),
        (Change::Free, None) => Kind::Free,
        (Change::Empty, None) => Kind::Empty,
        (change, _) => {
            return Err(PeerError::Stopped {
                cause: format!("the data of a change do not fit it: {change:?}"),
            });
        }
    })
}
