//! Encodes certificates and CRLs, including those that rcgen refuses to make. Equal inputs give equal bytes.

use std::collections::BTreeMap;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_STANDARD, Engine};
use crypto::certificate::Certificate;
pub use crypto::der::encode as der;

// The last arcs of extensions below 2.5.29.
pub const KEY_USAGE: u8 = 15;
pub const BASIC: u8 = 19;
pub const POINTS: u8 = 31;
pub const POLICIES: u8 = 32;
pub const MAPPINGS: u8 = 33;
pub const POLICY_CONSTRAINTS: u8 = 36;
pub const INHIBIT_ANY: u8 = 54;

pub const ONLY_CRL_SIGN: [u8; 4] = [3, 2, 1, 2];
pub const NULL: [u8; 2] = [5, 0];
/// The number of `anyPolicy`. Any other number N stands for 1.2.N.
pub const ANY: u8 = 0;

// Times as YYMMDDhhmm.
pub const PAST: &str = "2501010000";
pub const YESTERDAY: &str = "2605310000";
pub const NEXT_YEAR: &str = "2706010000";
const END: &str = "4001010000";

const ED25519: [u8; 7] = [0x30, 5, 6, 3, 0x2b, 0x65, 0x70];

/// A certificate before it is signed.
#[derive(Clone, Debug)]
pub struct Subject {
    pub name: String,
    /// The seed of its key.
    pub key: u8,
    pub serial: Vec<u8>,
    pub valid: [&'static str; 2],
    /// The critical flag and the value. Without any, the certificate has version 1.
    pub extensions: BTreeMap<u8, (bool, Vec<u8>)>,
}

#[derive(Clone, Debug)]
pub struct Crl {
    pub number: Option<u8>,
    pub valid: [&'static str; 2],
    pub serials: Vec<Vec<u8>>,
    /// The content of its issuing distribution point.
    pub scope: Option<Vec<u8>>,
}

/// The serial number equals `key`.
pub fn peer(key: u8) -> Subject {
    let extensions = [(BASIC, (false, sequence([])))].into();
    Subject { name: format!("peer {key}"), key, serial: vec![key], valid: [PAST, END], extensions }
}

pub fn ca(name: &str, key: u8) -> Subject {
    Subject { name: name.into(), ..peer(key) }
        .critical(BASIC, sequence([der(1, &[0xff])]))
        .with(KEY_USAGE, [3, 2, 1, 6])
}

pub fn crl(serials: &[u8]) -> Crl {
    Crl {
        number: Some(1),
        valid: [YESTERDAY, END],
        serials: serials.iter().map(|it| vec![*it]).collect(),
        scope: None,
    }
}

impl Subject {
    pub fn with(mut self, arc: u8, value: impl Into<Vec<u8>>) -> Subject {
        self.extensions.insert(arc, (false, value.into()));
        self
    }

    pub fn critical(mut self, arc: u8, value: impl Into<Vec<u8>>) -> Subject {
        self.extensions.insert(arc, (true, value.into()));
        self
    }

    pub fn until(self, end: &'static str) -> Subject {
        Subject { valid: [PAST, end], ..self }
    }

    pub fn not_yet_valid(self) -> Subject {
        Subject { valid: [NEXT_YEAR, END], ..self }
    }

    pub fn path_len(self, most: u8) -> Subject {
        self.critical(BASIC, sequence([der(1, &[0xff]), der(2, &[most])]))
    }

    pub fn policies(self, all: &[u8]) -> Subject {
        self.with(POLICIES, sequence(all.iter().map(|it| sequence([policy(*it)]))))
    }

    pub fn mapping(self, pairs: &[[u8; 2]]) -> Subject {
        self.critical(MAPPINGS, sequence(pairs.iter().map(|pair| sequence(pair.map(policy)))))
    }

    pub fn naming(self, point: Vec<u8>) -> Subject {
        self.with(POINTS, sequence([sequence([point])]))
    }

    pub fn root(&self) -> Certificate {
        self.by(self)
    }

    pub fn by(&self, issuer: &Subject) -> Certificate {
        let key = sequence([ED25519.into(), bits(self.pair().public_key().as_ref())]);
        let mut fields = vec![
            der(2, &self.serial),
            ED25519.into(),
            name(&issuer.name),
            sequence(self.valid.map(time)),
            name(&self.name),
            key,
        ];
        if !self.extensions.is_empty() {
            let own = self
                .extensions
                .iter()
                .map(|(arc, (is_critical, value))| extension(*arc, *is_critical, value));
            let key_ids = [extension(14, false, &der(4, &[self.key])), issuer.authority_key_id()];
            fields.insert(0, der(0xa0, &der(2, &[2])));
            fields.push(der(0xa3, &sequence(own.chain(key_ids))));
        }
        Certificate::from_der(&issuer.sign(sequence(fields))).unwrap()
    }

    fn authority_key_id(&self) -> Vec<u8> {
        extension(35, false, &sequence([der(0x80, &[self.key])]))
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[self.key; 32]).unwrap()
    }

    fn sign(&self, data: Vec<u8>) -> Vec<u8> {
        let signature = bits(self.pair().sign(&data).as_ref());
        sequence([data, ED25519.into(), signature])
    }
}

impl Crl {
    pub fn dated(self, this_update: &'static str) -> Crl {
        Crl { valid: [this_update, END], ..self }
    }

    pub fn scoped(self, scope: Vec<u8>) -> Crl {
        Crl { scope: Some(scope), ..self }
    }

    pub fn by(&self, issuer: &Subject) -> Vec<u8> {
        let mut fields = vec![der(2, &[1]), ED25519.into(), name(&issuer.name)];
        fields.extend(self.valid.map(time));
        if !self.serials.is_empty() {
            fields.push(sequence(self.serials.iter().map(|it| sequence([der(2, it), time(PAST)]))));
        }
        let mut extensions = vec![issuer.authority_key_id()];
        extensions.extend(self.number.map(|it| extension(20, false, &der(2, &[it]))));
        extensions.extend(self.scope.as_ref().map(|it| extension(28, true, &der(0x30, it))));
        fields.push(der(0xa0, &sequence(extensions)));
        issuer.sign(sequence(fields))
    }
}

pub fn url_point(url: &str) -> Vec<u8> {
    der(0xa0, &der(0xa0, &der(0x86, url.as_bytes())))
}

pub fn directory_point(common_name: &str) -> Vec<u8> {
    der(0xa0, &der(0xa0, &der(0xa4, &name(common_name))))
}

pub fn pem<'a>(label: &str, all: impl Iterator<Item = &'a [u8]>) -> String {
    let lines = |der: &[u8]| der.chunks(48).map(|it| BASE64_STANDARD.encode(it) + "\n").collect::<String>();
    all.map(|der| format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines(der))).collect()
}

pub fn sequence(members: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    der(0x30, &Vec::from_iter(members).concat())
}

/// A name in capitals is a PrintableString, and any other a UTF8String.
fn name(common_name: &str) -> Vec<u8> {
    let tag = if common_name.contains(char::is_lowercase) { 12 } else { 19 };
    sequence([der(0x31, &sequence([der(6, &[0x55, 4, 3]), der(tag, common_name.as_bytes())]))])
}

fn extension(arc: u8, is_critical: bool, value: &[u8]) -> Vec<u8> {
    sequence([
        der(6, &[0x55, 0x1d, arc]),
        if is_critical { der(1, &[0xff]) } else { Vec::new() },
        der(4, value),
    ])
}

fn policy(number: u8) -> Vec<u8> {
    if number == ANY { der(6, &[0x55, 0x1d, POLICIES, 0]) } else { der(6, &[0x2a, number]) }
}

fn time(minute: &str) -> Vec<u8> {
    der(0x17, format!("{minute}00Z").as_bytes())
}

fn bits(bytes: &[u8]) -> Vec<u8> {
    der(3, &[&[0], bytes].concat())
}
