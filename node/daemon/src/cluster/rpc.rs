//! Node-to-node RPC outside Raft. A request is a method number followed by that method's message; `method` lists both.
//!
//! ```text
//!   call(node, method, request) ── link ──> the method's handler ──> response
//! ```
//!
//! A call to this node bypasses the link, so callers treat all nodes alike. A request that cannot be decoded, or has no
//! handler yet because the node has just started, gets an empty response, which the caller sees as an error.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future::join_all;
use prost::Message;
use raft::state::NodeId;
use raft::transport::{BoxFuture, LinkError, PeerRpcHandler, StallAllowance, TlsLinks};
use tokio::sync::Semaphore;

use crate::cluster::method::{self, Method};
use crate::proto::RelayRequest;

/// One more than the highest method number.
const METHOD_SLOTS: usize = method::ALL[method::ALL.len() - 1].1 as usize + 1;

/// The requests that a node relays at once. They take half of those that a link may have in flight, so that others still pass.
const RELAYED_MAX: usize = 128;

/// The encoded response to a request, once it arrives.
pub type PendingResponse<'a> = BoxFuture<'a, Result<Vec<u8>, LinkError>>;

/// Sends a request to another node and returns its response.
pub trait RpcTransport: Send + Sync {
    fn send(&self, to: NodeId, request: Vec<u8>, timeout: Duration) -> PendingResponse<'_>;

    /// Keeps the connections open through such stalls.
    fn allow_stalls(&self, _allowance: StallAllowance) {}
}

impl RpcTransport for TlsLinks {
    fn send(&self, to: NodeId, request: Vec<u8>, timeout: Duration) -> PendingResponse<'_> {
        Box::pin(self.rpc(to, request, timeout))
    }

    fn allow_stalls(&self, allowance: StallAllowance) {
        TlsLinks::allow_stalls(self, allowance);
    }
}

type Handler = Box<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> + Send + Sync>;

/// The RPC client and server of a node. Clones share their state.
#[derive(Clone)]
pub struct Rpc {
    transport: Arc<dyn RpcTransport>,
    handlers: Arc<[ArcSwapOption<Handler>; METHOD_SLOTS]>,
    me: Arc<ArcSwapOption<NodeId>>,
    stall_allowance: Arc<OnceLock<StallAllowance>>,
}

impl Rpc {
    pub fn new(transport: Arc<dyn RpcTransport>) -> Rpc {
        let handlers = Arc::new([const { ArcSwapOption::const_empty() }; METHOD_SLOTS]);
        Rpc { transport, handlers, me: Arc::default(), stall_allowance: Arc::default() }
    }

    /// Makes `call_all` and the links wait that much longer for a node. Only the first call has an effect.
    pub fn allow_stalls(&self, allowance: StallAllowance) {
        self.transport.allow_stalls(allowance.clone());
        let _ = self.stall_allowance.set(allowance);
    }

    /// Sets this node's ID, once it is a member.
    pub fn set_node_id(&self, me: NodeId) {
        self.me.store(Some(Arc::new(me)));
    }

    /// Returns this node's ID, if it is a member.
    pub fn node_id(&self) -> Option<NodeId> {
        self.me.load().as_deref().copied()
    }

    /// Clears the ID and drops all handlers, when this node leaves its cluster.
    pub fn leave(&self) {
        self.me.store(None);
        self.handlers.iter().for_each(|handler| handler.store(None));
    }

    /// Registers the handler of a method, replacing any previous one.
    pub fn register<Q, A, F>(
        &self,
        method: Method<Q, A>,
        answer: impl Fn(NodeId, Q) -> F + Send + Sync + 'static,
    ) where
        Q: Message + Default,
        A: Message,
        F: Future<Output = A> + Send + 'static,
    {
        let handler: Handler = Box::new(move |from, request| match Q::decode(&request[..]) {
            Ok(request) => {
                let answer = answer(from, request);
                Box::pin(async move { Some(answer.await.encode_to_vec()) })
            }
            Err(_) => Box::pin(async { None }),
        });
        self.handlers[usize::from(method.number)].store(Some(Arc::new(handler)));
    }

    /// Returns the callback for incoming requests. It prefixes each response with one octet, to distinguish an empty
    /// response from none.
    pub fn handler(&self) -> PeerRpcHandler {
        let rpc = self.clone();
        Arc::new(move |from, request| {
            let rpc = rpc.clone();
            Box::pin(async move {
                match rpc.dispatch(from, request).await {
                    Some(mut answer) => {
                        answer.insert(0, 1);
                        answer
                    }
                    None => Vec::new(),
                }
            })
        })
    }

    /// Calls `method` on node `to`, which may be this node.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        to: NodeId,
        method: Method<Q, A>,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, LinkError> {
        let encoded = encode(method, request);
        let answer = if self.me.load().as_deref() == Some(&to) {
            let answer = tokio::time::timeout(timeout, self.dispatch(to, encoded)).await;
            answer.map_err(|_| LinkError::TimedOut)?
        } else {
            let answer = self.transport.send(to, encoded, timeout).await?;
            answer.split_first().map(|(_, answer)| answer.to_vec())
        };
        let no_response =
            || LinkError::Failed(format!("node {to} returned no valid response to the request"));
        A::decode(&answer.ok_or_else(no_response)?[..]).map_err(|_| no_response())
    }

    /// Like `call_all` for one node. If that does not respond, the `leader` passes the request on: it reaches every owner of a
    /// segment. The handler then sees the leader as its caller.
    pub async fn call_or_relay<Q: Message + Clone, A: Message + Default>(
        &self,
        to: NodeId,
        leader: Option<NodeId>,
        method: Method<Q, A>,
        request: &Q,
        timeout: Duration,
    ) -> Option<A> {
        if let Some(answer) = self.call_all([to], method, request.clone(), timeout).await.remove(&to) {
            return Some(answer);
        }
        let leader = leader.filter(|&leader| leader != to && Some(leader) != self.node_id())?;
        let relayed = RelayRequest {
            to: to.0,
            timeout_ms: timeout.as_millis() as u64,
            request: encode(method, request),
        };
        let answer = self.call(leader, method::RELAY, &relayed, timeout).await.ok()?;
        A::decode(answer.get(1..)?).ok()
    }

    /// Makes this node pass on the requests of `call_or_relay`.
    pub fn serve_relay(&self) {
        let (transport, permits) = (self.transport.clone(), Arc::new(Semaphore::new(RELAYED_MAX)));
        self.register(method::RELAY, move |_, RelayRequest { to, timeout_ms, request }| {
            let (transport, permit) = (transport.clone(), permits.clone().try_acquire_owned());
            async move {
                let Ok(_permit) = permit else { return Vec::new() };
                transport
                    .send(NodeId(to), request, Duration::from_millis(timeout_ms))
                    .await
                    .unwrap_or_default()
            }
        });
    }

    /// Sends each request to its node, concurrently, and returns the results in the same order. A call ends after
    /// `timeout`, or when `give_up` completes for its node.
    ///
    /// A call that fails is repeated once, so that a switch to another path does not make a node look down. The method must
    /// therefore be idempotent. Periodic tasks use `call`, because their next round is the repetition.
    pub async fn fan_out<Q: Message, A: Message + Default, F: Future<Output = ()>>(
        &self,
        method: Method<Q, A>,
        requests: Vec<(NodeId, Q)>,
        timeout: Duration,
        give_up: impl Fn(NodeId) -> F,
    ) -> Vec<Result<A, LinkError>> {
        let (deadline, mut calls) = (tokio::time::Instant::now() + timeout, Vec::new());
        for (node, request) in requests {
            let given_up = give_up(node);
            let call = async move {
                match self.call(node, method, &request, timeout).await {
                    Err(LinkError::Failed(_)) => {
                        self.call(node, method, &request, deadline - tokio::time::Instant::now()).await
                    }
                    result => result,
                }
            };
            calls.push(async move {
                tokio::select! {
                    biased;
                    result = call => result,
                    () = given_up => Err(LinkError::TimedOut),
                }
            });
        }
        join_all(calls).await
    }

    /// Like `fan_out`, with one request for all `nodes`. Returns the responses that arrive within `timeout` plus the
    /// node's stall allowance.
    pub async fn call_all<Q: Message + Clone, A: Message + Default>(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        method: Method<Q, A>,
        request: Q,
        timeout: Duration,
    ) -> BTreeMap<NodeId, A> {
        let nodes = Vec::from_iter(nodes);
        let requests = nodes.iter().map(|&node| (node, request.clone())).collect();
        let timeout_of = |node| timeout + self.stall_allowance.get().map(|it| it(node)).unwrap_or_default();
        let longest = nodes.iter().map(|&node| timeout_of(node)).max().unwrap_or(timeout);
        let results =
            self.fan_out(method, requests, longest, |node| tokio::time::sleep(timeout_of(node))).await;
        nodes.into_iter().zip(results).filter_map(|(node, result)| Some((node, result.ok()?))).collect()
    }

    async fn dispatch(&self, from: NodeId, request: Vec<u8>) -> Option<Vec<u8>> {
        let (&method, request) = request.split_first()?;
        let handler = self.handlers.get(usize::from(method))?.load_full()?;
        handler(from, request.to_vec()).await
    }
}

fn encode<Q: Message, A>(method: Method<Q, A>, request: &Q) -> Vec<u8> {
    let mut encoded = request.encode_to_vec();
    encoded.insert(0, method.number);
    encoded
}

impl fmt::Debug for Rpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Rpc(node {:?})", self.me.load())
    }
}

#[cfg(test)]
pub mod tests {
    use std::collections::HashMap;
    use std::sync::atomic::{AtomicU32, Ordering};

    use parking_lot::Mutex;

    use super::*;

    /// An in-process network between test nodes, from which nodes can be disconnected.
    #[derive(Clone, Default)]
    #[expect(missing_debug_implementations, reason = "test helper")]
    pub struct TestNetwork(Arc<Mutex<HashMap<NodeId, PeerRpcHandler>>>);

    struct TestTransport {
        network: TestNetwork,
        me: NodeId,
    }

    impl TestNetwork {
        pub fn connect(&self, me: NodeId) -> Rpc {
            let rpc = Rpc::new(Arc::new(TestTransport { network: self.clone(), me }));
            rpc.set_node_id(me);
            self.0.lock().insert(me, rpc.handler());
            rpc
        }

        pub fn disconnect(&self, node: NodeId) {
            self.0.lock().remove(&node);
        }
    }

    impl RpcTransport for TestTransport {
        fn send(&self, to: NodeId, request: Vec<u8>, timeout: Duration) -> PendingResponse<'_> {
            let handler = self.network.0.lock().get(&to).cloned();
            let me = self.me;
            Box::pin(async move {
                let handler = handler.ok_or_else(|| LinkError::Unreachable("cut".into()))?;
                tokio::time::timeout(timeout, handler(me, request)).await.map_err(|_| LinkError::TimedOut)
            })
        }
    }

    #[tokio::test]
    async fn fan_out_keeps_the_order_and_gives_up_on_single_nodes() {
        let network = TestNetwork::default();
        let [local, _, _] = [1, 2, 3].map(|node| {
            let rpc = network.connect(NodeId(node));
            rpc.register(method::APPLIED, move |_, index: u64| async move {
                if node == 2 {
                    std::future::pending::<()>().await;
                }
                index + node
            });
            rpc
        });
        let requests = [3, 2, 4, 1].map(|node| (NodeId(node), 10 * node)).into();
        let give_up = |node| async move {
            if node != NodeId(2) {
                std::future::pending::<()>().await;
            }
        };
        let results = local.fan_out(method::APPLIED, requests, Duration::from_secs(3_600), give_up).await;
        let is_expected =
            matches!(results[..], [Ok(33), Err(LinkError::TimedOut), Err(LinkError::Unreachable(_)), Ok(11)]);
        assert!(is_expected, "{results:?}");
    }

    #[tokio::test]
    async fn fan_out_repeats_a_failed_call_once() {
        for (failures, expected) in [(1, Some(7)), (2, None)] {
            let (network, calls) = (TestNetwork::default(), AtomicU32::new(0));
            let (local, remote) = (network.connect(NodeId(1)), network.connect(NodeId(2)));
            remote.register(method::APPLIED, |_, index: u64| async move { index });
            let handler = remote.handler();
            let flaky: PeerRpcHandler = Arc::new(move |from, request| {
                let fails = calls.fetch_add(1, Ordering::Relaxed) < failures;
                handler(from, if fails { Vec::new() } else { request })
            });
            network.0.lock().insert(NodeId(2), flaky);
            let responses = local.call_all([NodeId(2)], method::APPLIED, 7, Duration::from_secs(3_600)).await;
            assert_eq!(responses.get(&NodeId(2)).copied(), expected);
        }
    }

    #[tokio::test]
    async fn call_all_waits_longer_only_for_a_node_that_may_stall() {
        let network = TestNetwork::default();
        let [local, _, _] = [1, 2, 3].map(|node| {
            let rpc = network.connect(NodeId(node));
            rpc.register(method::APPLIED, move |_, index: u64| async move {
                tokio::time::sleep(Duration::from_millis(if node == 2 { 20 } else { 7_200_000 })).await;
                index
            });
            rpc
        });
        local.allow_stalls(Arc::new(|node| Duration::from_secs(3_600 * u64::from(node == NodeId(2)))));
        let responses =
            local.call_all([2, 3].map(NodeId), method::APPLIED, 7, Duration::from_millis(1)).await;
        assert_eq!(Vec::from_iter(responses), [(NodeId(2), 7)]);
    }

    #[tokio::test]
    async fn leader_relays_a_call_only_if_the_direct_link_fails() {
        let (of_caller, of_leader) = (TestNetwork::default(), TestNetwork::default());
        let (caller, leader, owner) =
            (of_caller.connect(NodeId(1)), of_leader.connect(NodeId(2)), of_leader.connect(NodeId(3)));
        of_caller.0.lock().extend([(NodeId(2), leader.handler()), (NodeId(3), owner.handler())]);
        leader.serve_relay();
        owner.register(method::APPLIED, |from: NodeId, factor: u64| async move { factor * from.0 });
        let ask = async |leader: Option<u64>, factor: u64| {
            let timeout = Duration::from_secs(3_600);
            caller.call_or_relay(NodeId(3), leader.map(NodeId), method::APPLIED, &factor, timeout).await
        };
        assert_eq!(ask(Some(2), 10).await, Some(10));
        of_caller.disconnect(NodeId(3));
        assert_eq!(ask(Some(2), 10).await, Some(20));
        assert_eq!(ask(Some(2), 0).await, Some(0), "an empty response is valid");
        assert_eq!(ask(None, 10).await, None);
        of_leader.disconnect(NodeId(3));
        assert_eq!(ask(Some(2), 10).await, None);
    }

    #[tokio::test]
    async fn request_reaches_local_and_remote_handlers() {
        let network = TestNetwork::default();
        let (a, b) = (network.connect(NodeId(1)), network.connect(NodeId(2)));
        for rpc in [&a, &b] {
            rpc.register(method::APPLIED, |from: NodeId, request: u64| async move { 10 * request + from.0 });
        }
        let timeout = Duration::from_secs(1);
        let ask = async |to: u64| a.call(NodeId(to), method::APPLIED, &4, timeout).await;
        assert_eq!(ask(1).await, Ok(41));
        assert_eq!(ask(2).await, Ok(41), "the handler receives the caller's ID");
        std::assert_matches!(
            a.call(NodeId(2), method::CHECKS, &(), timeout).await,
            Err(LinkError::Failed(_)),
            "no handler is registered"
        );
        std::assert_matches!(ask(3).await, Err(LinkError::Unreachable(_)));
        network.disconnect(NodeId(2));
        std::assert_matches!(ask(2).await, Err(LinkError::Unreachable(_)));
    }

    #[tokio::test]
    async fn empty_response_is_valid_and_invalid_request_gets_none() {
        let network = TestNetwork::default();
        let a = network.connect(NodeId(1));
        a.register(method::APPLIED, |_, _: u64| async { 0_u64 });
        let handler = a.handler();
        assert_eq!(handler(NodeId(2), vec![method::APPLIED.number]).await, [1]);
        for invalid in [vec![], vec![0], vec![99, 1], vec![method::APPLIED.number, 0xff]] {
            assert!(handler(NodeId(2), invalid).await.is_empty());
        }
    }
}
