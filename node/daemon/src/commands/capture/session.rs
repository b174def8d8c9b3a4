//! One capture on one node: taps the workers, and answers each poll with a batch of packets and keys.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crypto::rng::{OsRng, Rng};
use futures_util::future::join_all;
use ipsec::ike::HandshakeKeys;
use ipsec::record::Side;
use ipsec::types::{ChildSpi, Spi};
use node_api::capture::{Batch, Capture, CapturedPacket, KeyRow, NodePoll};
use node_datapath::tap::{Content, Records, Tap, TapShared, Tapped};
use node_datapath::{DatapathHandle, WorkerCommand};
use node_observe::{AdminEvent, Event, Observe};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::attribution::Undecided;
use super::{ip, keys};
use crate::segment::Message;
use crate::segment::mailboxes::Mailboxes;

/// A session ends after this long without a poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// A batch ends with the packet that brings it to this size. It shares a link with the RPCs of a handover.
const BATCH_LEN: usize = 1 << 20;

/// Time that a batch waits for a segment's actor to return the keys of a handshake.
const HANDSHAKE_KEYS_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of SAs that a session remembers as exported. Beyond that, it may export one again.
const EXPORTED_MAX: usize = 4_096;

pub(super) type Poll = (NodePoll, oneshot::Sender<Batch>);

pub(super) struct Session {
    capture: Capture,
    via: String,
    mailboxes: Mailboxes,
    observe: Observe,
    shared: Arc<TapShared>,
    sender: mpsc::UnboundedSender<Tapped>,
    copies: mpsc::UnboundedReceiver<Tapped>,
    undecided: Undecided,
    ready: VecDeque<Tapped>,
    /// Kept until a poll confirms it.
    last: Option<Batch>,
    exported: HashSet<Exported>,
    packets: u64,
    dropped: u64,
    keys_exported: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Exported {
    Ike(Spi),
    /// Wireshark needs a line for each address family, and a peer can move to the other one.
    Child {
        spi_in: ChildSpi,
        spi_out: ChildSpi,
        is_ipv4: bool,
    },
}

impl Session {
    pub fn new(
        capture: Capture,
        via: String,
        records: Arc<dyn Records>,
        mailboxes: Mailboxes,
        observe: Observe,
    ) -> Session {
        let (sender, copies) = mpsc::unbounded_channel();
        Session {
            shared: TapShared::new(capture.id, &capture.peer, records),
            capture,
            via,
            mailboxes,
            observe,
            sender,
            copies,
            undecided: Undecided::default(),
            ready: VecDeque::new(),
            last: None,
            exported: HashSet::new(),
            packets: 0,
            dropped: 0,
            keys_exported: 0,
        }
    }

    /// Runs until the last batch of a stopped capture is delivered, or until the polls cease.
    pub async fn run(mut self, worker: DatapathHandle, mut polls: mpsc::Receiver<Poll>) {
        let Capture { id, peer, keys } = self.capture.clone();
        self.emit(AdminEvent::CaptureStarted { peer: peer.clone(), keys, via: self.via.clone() });
        // Here and below: workers stop only when the process exits.
        let _ = worker.broadcast(|| WorkerCommand::Tap(Box::new(self.tap()))).await;
        let mut why = "the command stopped polling";
        while let Ok(Some((poll, reply))) = timeout(POLL_TIMEOUT, polls.recv()).await {
            if poll.stop {
                let _ = worker.broadcast(|| WorkerCommand::Untap { id }).await;
            }
            let is_repeated = self.last.as_ref().is_some_and(|last| Some(last.number) != poll.received);
            let mut batch = self.batch(poll.received).await;
            batch.more |= is_repeated;
            let is_last = poll.stop && !batch.more;
            if reply.send(batch).is_ok() && is_last {
                why = "the command ended";
                break;
            }
        }
        let _ = worker.broadcast(|| WorkerCommand::Untap { id }).await;
        let Session { packets, dropped, keys_exported, .. } = self;
        self.emit(AdminEvent::CaptureStopped { peer, why, packets, dropped, keys_exported });
    }

    pub fn tap(&self) -> Tap {
        Tap::new(self.shared.clone(), self.sender.clone())
    }

    /// Returns the next batch, or the last one again unless it is the one that the command has `received`.
    pub async fn batch(&mut self, received: Option<u64>) -> Batch {
        let number = match &self.last {
            Some(last) if Some(last.number) != received => return last.clone(),
            Some(last) => last.number + 1,
            // Differs from the numbers of an earlier session of this capture.
            None => OsRng.u64() >> 16,
        };
        let copies: Vec<Tapped> = (0..self.copies.len()).map_while(|_| self.copies.try_recv().ok()).collect();
        let (attributed, evicted) = self.undecided.resolve(copies, &self.shared, SystemTime::now());
        self.ready.extend(attributed);

        let (mut taken, mut len) = (Vec::new(), 0);
        while len < BATCH_LEN
            && let Some(copy) = self.ready.pop_front()
        {
            len += copy.cost();
            taken.push(copy);
        }
        let records = taken.iter().filter_map(|copy| copy.record.as_deref());
        let identities: BTreeSet<_> = records.map(|record| &record.peer_id).collect();
        let identities = identities.into_iter().map(ToString::to_string).collect();
        let (dropped, unattributed) = self.shared.take_dropped();
        let keys = if self.capture.keys { self.export_keys(&taken).await } else { Vec::new() };
        let batch = Batch {
            number,
            first: self.last.is_none(),
            more: !self.ready.is_empty(),
            packets: taken.iter().map(packet).collect(),
            dropped,
            unattributed: unattributed + evicted,
            identities,
            keys,
        };
        self.packets += taken.len() as u64;
        self.dropped += dropped;
        self.last.insert(batch).clone()
    }

    /// Returns the keys that decrypt `copies` and have not been exported yet. The first export emits an event.
    async fn export_keys(&mut self, copies: &[Tapped]) -> Vec<KeyRow> {
        if self.exported.len() > EXPORTED_MAX {
            self.exported.clear();
        }
        let known = self.exported.len();
        let (mut rows, mut handshakes) = (Vec::new(), BTreeSet::<Spi>::new());
        for copy in copies {
            match (copy.content, &copy.record) {
                (Content::Ike(_), Some(record)) => {
                    if self.exported.insert(Exported::Ike(record.spi)) {
                        rows.push(keys::ike(record.spis(), record.suite.protection, &record.keys));
                    }
                }
                // The keys of a handshake can change until IKE_AUTH (RFC 9370).
                (Content::Ike(outline), None) => {
                    handshakes.extend(outline.is_ike_auth().then(|| outline.local_spi()));
                }
                (Content::Esp(spi_in), Some(record)) => {
                    let is_ipv4 = copy.envelope.local.ip().to_canonical().is_ipv4();
                    if let Some(child) = record.child(spi_in)
                        && self.exported.insert(Exported::Child { spi_in, spi_out: child.spi_out, is_ipv4 })
                    {
                        rows.extend(keys::esp(child, is_ipv4));
                    }
                }
                (Content::Esp(_), None) => {}
            }
        }
        handshakes.retain(|spi| !self.exported.contains(&Exported::Ike(*spi)));
        let mut requests = Vec::new();
        for spi in handshakes {
            requests.push(handshake_keys(&self.mailboxes, spi));
        }
        let found: Vec<Option<HandshakeKeys>> = join_all(requests).await;
        for handshake in found.into_iter().flatten() {
            if self.shared.has_address(handshake.path.peer) {
                self.exported.insert(Exported::Ike(handshake.spis.1));
                rows.push(keys::ike(handshake.spis, handshake.suite.protection, &handshake.keys));
            }
        }
        if self.keys_exported == 0 && !rows.is_empty() {
            self.emit(AdminEvent::KeysExported { peer: self.capture.peer.clone(), via: self.via.clone() });
        }
        self.keys_exported += (self.exported.len() - known) as u64;
        rows
    }

    fn emit(&self, event: AdminEvent) {
        self.observe.emit(Event::Admin(event));
    }
}

/// Asks the actor of a half-open SA for its keys, which are not in the replicated state.
async fn handshake_keys(mailboxes: &Mailboxes, spi: Spi) -> Option<HandshakeKeys> {
    let (reply, keys) = oneshot::channel();
    let mailbox = mailboxes.get(spi.segment())?;
    let asked = async {
        mailbox.send(Message::HandshakeKeys(spi, reply)).await;
        keys.await.ok().flatten()
    };
    timeout(HANDSHAKE_KEYS_TIMEOUT, asked).await.ok().flatten()
}

fn packet(copy: &Tapped) -> CapturedPacket {
    CapturedPacket {
        at_us: copy.at.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64),
        outbound: copy.envelope.sender == Side::Us,
        octets: ip::wrap(&copy.envelope, &copy.octets),
    }
}
