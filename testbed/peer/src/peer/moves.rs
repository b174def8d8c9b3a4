//! The peer's requests and packets on an IKE SA. It sends them whatever the state of the SA.

use std::net::SocketAddr;

use crypto::kex::Group;
use ipsec::client::Tunnel;
use ipsec::datagram::Datagram;
use ipsec::ike::SaCommand;
use ipsec::policy::Selector;
use ipsec::record::{ChildKeys, ChildRecord, IkeRecord};
use ipsec::types::MessageId;
use ipsec::wire::{Delete, ExchangeType, Header, Message, Notify, NotifyType, Payloads};

use super::script::{Role, SaMove};
use super::selectors::Shape;
use super::{Peer, messages};
use crate::checker::Sender;
use crate::config;
use crate::gateway::Gateway;
use crate::packet::{self, Part};

/// More than a worker holds.
const FRAGMENTS: u16 = 80;

impl Peer {
    /// Returns `None` if the IKE SA lacks what the move needs.
    pub(super) fn move_on_sa(
        &mut self,
        action: SaMove,
        role: Role,
        shape: Shape,
        record: &IkeRecord,
        gateway: &mut Gateway,
    ) -> Option<()> {
        let random = &mut self.random;
        let child = random.any(&record.children);
        let group = random.one_in(4).then_some(Group::Curve25519);
        let create = messages::header(record, ExchangeType::CREATE_CHILD_SA);
        let inform = messages::header(record, ExchangeType::INFORMATIONAL);
        let empty = Payloads::default();
        let (header, payloads) = match action {
            SaMove::NewChild => (create, messages::child_sa(shape.selectors(role, random), group, random)),
            SaMove::RekeyChild => {
                let rekey = Notify::about_child(NotifyType::REKEY_SA, child?.spi_out);
                (create, messages::child_sa(shape.selectors(role, random), group, random).with(rekey))
            }
            SaMove::DeleteChild => {
                (inform, empty.with(Delete::Esp(vec![child?.spi_out; random.pick(&[1, 1_024])])))
            }
            SaMove::RekeyIke => (create, messages::ike_rekey(random)),
            SaMove::DeleteIke => (inform, empty.with(Delete::Ike)),
            SaMove::Inform => {
                let cookie = vec![0; random.pick(&[8, 8, 64, 1_000, 16_000])];
                (inform, empty.with(Notify::new(NotifyType::COOKIE2, cookie)))
            }
            SaMove::Synchronise => {
                (Header { message_id: MessageId(0), ..inform }, messages::synchronise(record, random))
            }
            SaMove::UpdateAddress => {
                let ip = config::ip(198, 51, 100, 10 + random.below(4) as u8);
                // The connection that the gateway dials accepts no other address.
                if role < Role::Dialled {
                    self.actor(role).address.set_ip(ip);
                }
                (inform, empty.with(Notify::bare(NotifyType::UPDATE_SA_ADDRESSES)))
            }
            // The peer has not seen a request that went to a spoofed address.
            SaMove::Answer if config::is_spoofed(record.ike_path().peer) => return None,
            SaMove::Answer => return self.accept(role, shape, record, gateway),
            SaMove::GatewayRekey => {
                let rekey_child = |child: &ChildRecord| SaCommand::RekeyChild(record.spi, child.spi_in);
                let command =
                    child.filter(|_| random.one_in(2)).map_or(SaCommand::RekeyIke(record.spi), rekey_child);
                gateway.command(record.spi, command);
                return Some(());
            }
            SaMove::Traffic => return self.exchange_packets(role, child?, gateway),
            SaMove::ChangePort => {
                let port = 1_024 + random.below(60_000) as u16;
                self.actor(role).address.set_port(port);
                return self.exchange_packets(role, child?, gateway);
            }
            SaMove::ForgeSource => {
                let action = random.pick(&[SaMove::Traffic, SaMove::NewChild, SaMove::Inform]);
                let spoofed = config::spoofed(random);
                let own = std::mem::replace(&mut self.actor(role).address, spoofed);
                let result = self.move_on_sa(action, role, shape, record, gateway);
                self.actor(role).address = own;
                return result;
            }
            SaMove::Fragments => {
                let child = child?;
                let (own, far) = self.ends(child)?;
                let mut fragments = (0..FRAGMENTS).map(|id| packet::udp(own, far, Part::Last(id)));
                return fragments.try_for_each(|inner| self.send_esp(role, child, &inner?, gateway));
            }
            SaMove::BareHeader => {
                let header = Header { message_id: record.last_reply.as_ref()?.message_id, ..inform };
                let datagram =
                    Datagram::new(record.path.local, config::spoofed(random), Message::new(header).emit());
                gateway.receive(&datagram, Sender::Anonymous);
                return Some(());
            }
        };
        self.send_on(role, record, header, payloads, gateway);
        Some(())
    }

    /// Sends packets on each Child SA that should carry no more. Other packets would keep a login from becoming idle.
    pub fn probe_overdue(&mut self, gateway: &mut Gateway) {
        let state = gateway.state.clone();
        for record in state.records() {
            let Some(role) = self.role_of(record) else { continue };
            for child in &record.children {
                if gateway.checker.logins.overdue(record, child, gateway.now).is_some() {
                    self.exchange_packets(role, child, gateway);
                }
            }
        }
    }

    /// Sends a packet in each direction, and one from an address of the bystander's pool.
    fn exchange_packets(&mut self, role: Role, child: &ChildRecord, gateway: &mut Gateway) -> Option<()> {
        let (own, far) = self.ends(child)?;
        self.send_esp(role, child, &packet::udp(own, far, Part::Whole)?, gateway);
        gateway.send_inner(&packet::udp(far, own, Part::Whole)?);
        let other = SocketAddr::new(config::ip(10, 99, 0, self.random.below(16) as u8), own.port());
        self.send_esp(role, child, &packet::udp(other, far, Part::Whole)?, gateway)
    }

    /// Returns an address within the peer's selectors, and one of the same family within the gateway's.
    fn ends(&mut self, child: &ChildRecord) -> Option<(SocketAddr, SocketAddr)> {
        let own = self.random.any(&child.remote_ts)?;
        let far = child.local_ts.iter().find(|far| far.start.is_ipv4() == own.start.is_ipv4())?;
        let last = |selector: &Selector| SocketAddr::new(selector.end, selector.end_port);
        Some((last(own), last(far)))
    }

    fn send_esp(
        &mut self,
        role: Role,
        child: &ChildRecord,
        inner: &[u8],
        gateway: &mut Gateway,
    ) -> Option<()> {
        let tunnel = self.tunnels.entry(child.spi_in).or_insert_with(|| {
            let ChildKeys { encr_in, integ_in, encr_out, integ_out } = child.keys.clone();
            let keys =
                ChildKeys { encr_in: encr_out, integ_in: integ_out, encr_out: encr_in, integ_out: integ_in };
            Tunnel::new(child.spi_in, child.suite, &keys, &mut self.random).expect("the keys fit the suite")
        });
        let mut packet = Vec::new();
        tunnel.seal(inner, &mut packet).then_some(())?;
        gateway.receive_esp(packet, self.actors[&role].address).map(drop)
    }
}
