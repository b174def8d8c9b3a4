//! The datapath: worker threads that own the sockets and TUN queues, and the handle that controls them.
//!
//! ```text
//!   control (tokio)                                        worker 0..N (threads; `io::worker_of` a segment)
//!     DatapathHandle ── Vec<WorkerCommand> ── queue ──>    commands ─> esp::Table
//!                                                          sockets ─> classify ─┬─ ESP ─> open ─> TUN
//!                                                                               └─ IKE ─┐
//!                                                          TUN ─> select ─> seal ─> sockets
//!     reports <── queue ── WorkerReport <─────────────────────────────── events ────────┘
//! ```
//!
//! A worker runs to completion in batches: one loop iteration reads the command queue, every ready socket and the TUN
//! device, then waits in epoll. There is no lock, allocation or logging per packet. Both queues carry batches and are
//! bounded: senders of commands wait for room, while reports that carry packets are dropped and counted.
//!
//! The commands of one vector are executed together and in order, so an `Install` that precedes a `Send` is in effect
//! when the reply leaves.
//!
//! | file | contents |
//! |---|---|
//! | `message` | the commands and reports on the two queues |
//! | `handle` | the control side's handle |
//! | `counters` | statistics that other threads can read |
//! | `progress` | whether a worker makes progress on pending work |
//! | `child_stats` | the same for each Child SA |
//! | `traffic` | packets and bytes per segment |
//! | `backlog` | the SAs of a newly served segment, installed on demand |
//! | `worker` | the event loop |
//! | `moderation` | short pauses that turn a stream of single packets into batches |
//! | `intake`, `fair_queue` | the backlog of an overloaded worker, served tunnel by tunnel |
//! | `commands` | the execution of commands |
//! | `inbound`, `outbound` | packet processing in each direction |
//! | `related` | outbound fragments and ICMP errors, whose SA follows from another packet |
//! | `relay` | passing packets to the node and worker that serve their segment |
//! | `transit` | decrypted packets that go into another tunnel |
//! | `directory` | the segment of an inner packet, among all SAs of the cluster |
//! | `destinations` | the destinations and priorities of all SAs of the cluster |
//! | `admitted` | the segments whose packets come by the shared MAC address |
//! | `ports` | the sockets, by local address and protocol |
//! | `held` | packets for segments that are migrating to this node |
//! | `early` | packets for Child SAs that are about to be installed |
//! | `waiting` | inner packets whose SA is waiting for sequence numbers |
//! | `tap` | copies of one peer's packets, for `pontoon capture` |
//! | `trace` | the probes of `pontoon trace`, and their replies |
//! | `traps` | inner packets that trigger a connection |

mod admitted;
mod backlog;
mod child_stats;
mod commands;
mod counters;
pub mod destinations;
pub mod directory;
mod early;
mod fair_queue;
#[cfg(test)]
#[path = "../../../crypto/tests/common/golden.rs"]
mod golden;
mod handle;
pub mod held;
mod inbound;
mod intake;
pub mod lease;
mod message;
mod moderation;
pub mod narrowed;
mod outbound;
mod ports;
mod progress;
mod related;
pub mod relay;
mod replies;
pub mod tap;
pub mod trace;
pub mod traffic;
pub mod transit;
pub mod traps;
mod waiting;
mod worker;
mod worker_core;

#[cfg(test)]
mod tests;

pub use backlog::InheritedSas;
pub use child_stats::SegmentStats;
pub use counters::{CounterSnapshot, Counters};
pub use handle::{
    DatapathHandle, Reports, SharedMacSides, Stopped, UnspawnedWorker, WeakDatapathHandle, Worker, prepare,
    start,
};
pub use message::{ClosedSegment, WorkerCommand, WorkerReport};
pub use ports::{Port, PortKind};
pub use progress::Activity;
