//! The generated peer, which runs its scripts and logs in.
//!
//! It logs in with the built-in client. From then on it reads its keys and message IDs from the gateway's records, which
//! hold what a real peer would know. It so stays in step with the gateway in every state, without a state machine of its own.

mod anonymous;
mod answers;
mod messages;
mod moves;
mod script;
mod selectors;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use crypto::kex::Group;
use crypto::rng::Rng;
use ipsec::client::{Client, PayloadSlot, Tunnel};
use ipsec::datagram::Datagram;
use ipsec::record::{IkeRecord, Phase};
use ipsec::types::{ChildSpi, Millis, Spi};
use ipsec::wire::{ExchangeType, Header, Message, NotifyType, PayloadType, Payloads};

use self::answers::Manner;
use self::script::{Move, Role, Script, Scripts, Target};
use self::selectors::Shape;
use crate::checker::Sender;
use crate::config::{self, DIALLED, FLOODER, PSK};
use crate::gateway::Gateway;
use crate::random::Random;
use crate::report;

const WRONG_PSK: &str = "not the key of the gateway";
const SITES: u64 = 8;
/// The most IKE SAs that get one move.
const TARGETS_MAX: usize = 8;
const HISTORY_MAX: usize = 16;

struct Actor {
    address: SocketAddr,
    manner: Manner,
    logins: u64,
    login_at: Millis,
}

pub struct Peer {
    random: Random,
    scripts: Scripts,
    actors: BTreeMap<Role, Actor>,
    /// The logins in progress, by the peer's SPI. They do not retransmit.
    connecting: BTreeMap<Spi, (Client, Sender)>,
    /// By the gateway's SPI.
    tunnels: BTreeMap<ChildSpi, Tunnel>,
    /// The latest messages as the gateway received them, newest last.
    history: VecDeque<(Datagram, Sender)>,
    /// The flooder's last request, which it repeats with a cookie.
    flood: Option<Message>,
}

impl Peer {
    pub fn new(random: &mut Random) -> Peer {
        let mut random = Random::new(random.u64());
        let scripts = Scripts::new(&mut random);
        let actor = |&role: &Role| {
            let ip = if role >= Role::Dialled { DIALLED } else { config::ip(198, 51, 100, role as u8 + 1) };
            let manner = Manner::random(Shape::Whole, &mut random);
            report::event(format_args!("{role:?}: {manner:?}"));
            (role, Actor { address: SocketAddr::new(ip, 4_500), manner, logins: 0, login_at: Millis(0) })
        };
        let actors = scripts.roles.iter().map(actor).collect();
        let (connecting, tunnels, history) = Default::default();
        Peer { random, scripts, actors, connecting, tunnels, history, flood: None }
    }

    pub fn is_dialled(&self) -> bool {
        self.actors.keys().any(|role| *role >= Role::Dialled)
    }

    pub fn next_timeout(&self) -> Option<Millis> {
        self.scripts.next_timeout()
    }

    /// Makes the moves that are due.
    pub fn timeout(&mut self, gateway: &mut Gateway) {
        while let Some(script) = self.scripts.take_due(gateway.now, &mut self.random) {
            let Script { role, action, shape, .. } = script;
            report::event(format_args!("{role:?}: {action:?}, {:?}, {shape:?}", script.target));
            match action {
                Move::Login => self.log_in(role, shape, psk(role), gateway),
                Move::ChangeManner => self.change_manner(role, shape),
                Move::Anonymous(action) => self.move_anonymously(action, role, gateway),
                Move::OnSa(action) => {
                    for record in self.targets(&script, gateway) {
                        self.move_on_sa(action, role, shape, &record, gateway);
                    }
                }
            }
        }
    }

    /// Handles a message of the gateway.
    pub fn receive(&mut self, datagram: &Datagram, gateway: &mut Gateway) {
        let Some(header) = Header::peek(&datagram.octets) else { return };
        if datagram.local.ip() == FLOODER {
            self.return_cookie(datagram, gateway);
        } else if header.response {
            self.continue_login(header.spi_i, datagram, gateway);
        } else if header.exchange == ExchangeType::IKE_SA_INIT {
            let header = Header { spi_r: Spi(self.random.u64() | 1), ..header.reply() };
            let ke = messages::public_value(Group::Curve25519);
            let payloads = messages::ike_sa(None, ke, messages::nonce(&mut self.random));
            let response = datagram.reply(Message { header, payloads, encrypted: None }.emit());
            self.send(response.reversed(), Sender::Keyed, gateway);
        } else if let Some(record) = gateway.state.record(header.sender_spi()).cloned()
            && let Some(role) = self.role_of(&record)
        {
            self.on_request(role, &record, gateway);
        }
    }

    /// Returns the IKE SAs for a move. A role without an established one also logs in.
    fn targets(&mut self, script: &Script, gateway: &mut Gateway) -> Vec<Arc<IkeRecord>> {
        let records = gateway.state.records().filter(|record| self.role_of(record) == Some(script.role));
        let mut records: Vec<_> = records.cloned().collect();
        let may_log_in =
            script.role < Role::Dialled && gateway.now.since(self.actors[&script.role].login_at) > 1_000;
        if may_log_in && records.iter().all(|record| record.phase != Phase::Established) {
            self.log_in(script.role, script.shape, PSK, gateway);
        }
        records.sort_by_key(|record| record.established_at);
        match script.target {
            Target::Oldest => records.first().into_iter().cloned().collect(),
            Target::Newest => records.last().into_iter().cloned().collect(),
            Target::Any => self.random.any(&records).into_iter().cloned().collect(),
            Target::All => records.into_iter().take(TARGETS_MAX).collect(),
        }
    }

    fn log_in(&mut self, role: Role, shape: Shape, psk: &str, gateway: &mut Gateway) {
        let actor = self.actor(role);
        actor.logins += 1;
        actor.login_at = gateway.now;
        let identity = match role {
            Role::Sites => format!("s{}.sites.test", actor.logins % SITES),
            _ => format!("{}.test", connection(role)),
        };
        // The gateway must not take another spelling for another user.
        let spell =
            |(at, c): (usize, char)| if actor.logins >> at & 1 == 1 { c.to_ascii_uppercase() } else { c };
        let identity: String = identity.char_indices().map(spell).collect();
        let address = actor.address;
        let random = &mut self.random;
        let mut config = config::client(address.ip(), &identity, psk);
        [config.local_ts, config.remote_ts] = shape.selectors(role, random);
        config.local_nat_t = address;
        config.ask_ip4 = role < Role::Sites;
        config.ask_ip6 = role == Role::Never;
        config.encapsulate = !random.one_in(4);
        config.initial_contact = random.one_in(8);
        let own = [
            PayloadType::IDi,
            PayloadType::AUTH,
            PayloadType::CP,
            PayloadType::SA,
            PayloadType::TSi,
            PayloadType::TSr,
        ];
        config.dialect.auth = own.into_iter().chain([PayloadType::NOTIFY]).map(PayloadSlot::Own).collect();
        config.dialect.auth.push(PayloadSlot::Notify(NotifyType::IKEV2_MESSAGE_ID_SYNC_SUPPORTED));
        let (mut client, output) = Client::new(config, gateway.now, random);
        if random.one_in(2) {
            client.announce_mobike();
        }
        let sender = if psk == PSK { Sender::Keyed } else { Sender::Anonymous };
        let request = output.datagrams[0].reversed();
        let header = Header::peek(&request.octets).expect("the client sends IKE_SA_INIT");
        self.connecting.insert(header.spi_i, (client, sender));
        self.send(request, sender, gateway);
    }

    fn continue_login(&mut self, spi: Spi, datagram: &Datagram, gateway: &mut Gateway) {
        let Some((mut client, sender)) = self.connecting.remove(&spi) else { return };
        let output = client.handle(datagram, gateway.now, &mut self.random).unwrap_or_default();
        if !client.is_up() && client.ended().is_none() {
            output.datagrams.iter().for_each(|request| self.send(request.reversed(), sender, gateway));
            self.connecting.insert(spi, (client, sender));
        }
    }

    fn send_on(
        &mut self,
        role: Role,
        record: &IkeRecord,
        header: Header,
        payloads: Payloads,
        gateway: &mut Gateway,
    ) {
        let octets = messages::seal(record, header, payloads, &mut self.random);
        for datagram in Datagram::split(record.path.local, self.actors[&role].address, &octets) {
            self.send(datagram, Sender::Keyed, gateway);
        }
    }

    fn send(&mut self, datagram: Datagram, sender: Sender, gateway: &mut Gateway) {
        gateway.receive(&datagram, sender);
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back((datagram, sender));
    }

    fn role_of(&self, record: &IkeRecord) -> Option<Role> {
        self.actors.keys().copied().find(|role| connection(*role) == record.connection)
    }

    fn actor(&mut self, role: Role) -> &mut Actor {
        self.actors.get_mut(&role).expect("scripts use only the roles of the run")
    }
}

fn connection(role: Role) -> &'static str {
    match role {
        Role::Replace => "replace",
        Role::Never => "never",
        Role::Sites => "sites",
        Role::Host => "host",
        Role::Dialled | Role::Impostor => "dialled",
    }
}

fn psk(role: Role) -> &'static str {
    if role == Role::Impostor { WRONG_PSK } else { PSK }
}
