//! Configuration attributes are sent only if the client requests them.

use ipsec::client::{Config, Dialect, PayloadSlot};
use ipsec::types::MessageId;
use ipsec::wire::{
    self, ConfigAttribute, ConfigAttributeType as Kind, ConfigType, ExchangeType, Payload, PayloadType,
    Payloads,
};

use crate::common::crafted;
use crate::common::lab::{Lab, client_config, connected, policy};

/// Returns the reply to a client that requests an address and these attributes.
fn reply_attributes(gateway: ipsec::policy::Gateway, requested: &[Kind]) -> Vec<ConfigAttribute> {
    let kinds = [&[Kind::INTERNAL_IP4_ADDRESS], requested].concat();
    let attributes = kinds.into_iter().flat_map(|kind| [kind.0.to_be_bytes(), [0, 0]].concat());
    let body: Vec<u8> = [ConfigType::CFG_REQUEST.0, 0, 0, 0].into_iter().chain(attributes).collect();
    let request = Payload::Config(wire::Config::parse(&body).unwrap());
    let own = |kind| PayloadSlot::Own(kind);
    let auth = vec![
        own(PayloadType::IDi),
        own(PayloadType::AUTH),
        PayloadSlot::Always(request),
        own(PayloadType::SA),
        own(PayloadType::TSi),
        own(PayloadType::TSr),
    ];
    let mut lab = Lab::with(gateway);
    let dialect = Dialect { auth, ..Dialect::default() };
    let client = lab.connect(Config { dialect, ..client_config("anna") });
    let reply = crafted::open(&client, lab.sent.last().unwrap());
    let config = reply.config().expect("a reply to the request").clone();
    assert_eq!(config.kind, ConfigType::CFG_REPLY);
    config.attributes
}

//= test IK-60
//= test EX-17
//= test DN-1
#[test]
fn requested_attributes_are_returned() {
    let mut gateway = policy();
    gateway.pools[0].domains = vec!["corp.example.org".into(), "lab.example.org".into()];
    let domain = |name: &str| ConfigAttribute::DnsDomain(name.as_bytes().to_vec());
    let always = [
        ConfigAttribute::Ip4Address(Some([10, 99, 0, 1].into())),
        ConfigAttribute::Ip4Dns(Some([10, 10, 0, 53].into())),
    ];
    let subnet = ConfigAttribute::Ip4Subnet(Some(([10, 10, 0, 0].into(), [255, 255, 255, 0].into())));
    for (requested, more) in [
        (vec![], vec![]),
        (vec![Kind::INTERNAL_DNS_DOMAIN], vec![domain("corp.example.org"), domain("lab.example.org")]),
        (vec![Kind::INTERNAL_IP4_SUBNET, Kind::INTERNAL_IP6_SUBNET], vec![subnet]),
        (vec![Kind::APPLICATION_VERSION], vec![ConfigAttribute::ApplicationVersion(vec![])]),
        // The gateway has no values for these.
        (
            vec![
                Kind::INTERNAL_IP4_NETMASK,
                Kind::INTERNAL_IP4_NBNS,
                Kind::INTERNAL_IP4_DHCP,
                Kind::INTERNAL_DNSSEC_TA,
                Kind(23456),
            ],
            vec![],
        ),
    ] {
        assert_eq!(
            reply_attributes(gateway.clone(), &requested),
            [&always[..], &more].concat(),
            "{requested:?}"
        );
    }
    let attributes = reply_attributes(gateway.clone(), &[Kind::SUPPORTED_ATTRIBUTES]);
    let Some(ConfigAttribute::SupportedAttributes(kinds)) = attributes.last() else {
        panic!("{attributes:?}")
    };
    assert!(kinds.contains(&Kind::INTERNAL_DNS_DOMAIN) && !kinds.contains(&Kind::INTERNAL_DNSSEC_TA));

    // Domains are useless without DNS servers, so they are omitted.
    gateway.pools[0].dns.clear();
    assert_eq!(reply_attributes(gateway, &[Kind::INTERNAL_DNS_DOMAIN]).len(), 1);
}

/// The version can be requested after IKE_AUTH and without requesting an address (RFC 7296, 2.20).
//= test IK-60
#[test]
fn version_can_be_requested_in_informational() {
    let (mut lab, client) = connected();
    let version = || ConfigAttribute::ApplicationVersion(vec![]);
    let request = wire::Config::new(ConfigType::CFG_REQUEST, vec![version()]);
    let payloads = Payloads::default().with(request);
    let reply = crafted::request(&mut lab, &client, ExchangeType::INFORMATIONAL, MessageId(2), payloads);
    assert_eq!(reply.config(), Some(&wire::Config::new(ConfigType::CFG_REPLY, vec![version()])));
}
