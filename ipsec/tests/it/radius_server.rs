//! A mock RADIUS server with its own packet encoder, which runs MS-CHAPv2 for one password.

use std::net::SocketAddr;

use crypto::Secret;
use crypto::hash::{hmac_md5, md5};
use crypto::mschapv2::{Challenges, NT_RESPONSE_LEN, PasswordHash, session_key};
use ipsec::ike::{RadiusQuery, RadiusQueryError};
use ipsec::radius::AccessResponse;
use ipsec::wire::mschapv2::{Request, Response};
use ipsec::wire::{Eap, EapCode, EapType};

pub const ACCEPT: u8 = 2;
pub const REJECT: u8 = 3;
pub const CHALLENGE: u8 = 11;
pub const USER_NAME: u8 = 1;
pub const STATE: u8 = 24;
pub const EAP_MESSAGE: u8 = 79;
pub const SIGNATURE: u8 = 80;

const HEADER_LEN: usize = 20;
/// The position of the Authenticator field.
const AUTHENTICATOR: std::ops::Range<usize> = 4..HEADER_LEN;

pub type Attributes = Vec<(u8, Vec<u8>)>;

pub struct Server {
    pub secret: Secret,
    pub password: PasswordHash,
    /// The attributes of an Access-Accept besides the keys.
    pub grants: Attributes,
    /// All requests received, encoded.
    pub requests: Vec<Vec<u8>>,
    nt_response: [u8; NT_RESPONSE_LEN],
}

impl Server {
    pub fn new(secret: &Secret, password: &str) -> Server {
        let (password, nt_response) = (PasswordHash::of(password), [0; NT_RESPONSE_LEN]);
        Server { secret: secret.clone(), password, grants: Vec::new(), requests: Vec::new(), nt_response }
    }

    pub fn address() -> SocketAddr {
        "10.10.0.5:1812".parse().unwrap()
    }

    /// Runs a query end to end: encodes the request, responds, and verifies and parses the response.
    pub fn answer(&mut self, query: &RadiusQuery) -> Result<(SocketAddr, AccessResponse), RadiusQueryError> {
        let number = self.requests.len() as u8;
        let request = query.access.request(number, [number; 16], &query.radius.secret);
        let request = request.map_err(|_| RadiusQueryError::TooLong)?;
        let (code, attributes) = self.respond(request.octets());
        self.requests.push(request.octets().to_vec());
        let octets = reply(request.octets(), code, &attributes, &self.secret);
        Ok((Server::address(), AccessResponse::from(&request.open(&octets).expect("a valid response"))))
    }

    fn respond(&mut self, request: &[u8]) -> (u8, Attributes) {
        let eap = Eap::parse(&value(request, EAP_MESSAGE)).expect("an EAP message");
        let (id, challenge) = (eap.identifier.wrapping_add(100), [7; 16]);
        let ask = |content: Request| {
            let message = Eap::new(EapCode::REQUEST, id, EapType::MSCHAPV2, &content.emit());
            (CHALLENGE, vec![(STATE, vec![id; 16]), (EAP_MESSAGE, octets(&message))])
        };
        let failed = (REJECT, vec![(EAP_MESSAGE, octets(&Eap::result(EapCode::FAILURE, eap.identifier)))]);
        match eap.method().expect("a response") {
            (EapType::IDENTITY, _) => ask(Request::Challenge { id, challenge, name: b"corp".to_vec() }),
            // Reject an unknown State.
            _ if value(request, STATE) != [eap.identifier; 16] => failed,
            (EapType::MSCHAPV2, content) => match Response::parse(content).expect("a response") {
                Response::Challenge(answer) => {
                    let user = answer.user();
                    let challenges =
                        Challenges { authenticator: &challenge, peer: &answer.peer_challenge, user };
                    if challenges.nt_response(&self.password) != answer.nt_response {
                        return failed;
                    }
                    self.nt_response = answer.nt_response;
                    let authenticator_response =
                        challenges.authenticator_response(&self.password, &answer.nt_response);
                    ask(Request::Success {
                        id,
                        text: format!("{authenticator_response} M=Welcome").into_bytes(),
                    })
                }
                _ => (ACCEPT, self.accept(request)),
            },
            _ => failed,
        }
    }

    fn accept(&self, request: &[u8]) -> Attributes {
        let key = session_key(&self.password, &self.nt_response);
        let (receive, send) = key.as_bytes().split_at(16);
        let keys = [(17, receive), (16, &send[..16])].map(|(kind, key)| {
            let hidden = hide(request, key, [0x80 | kind, 1], &self.secret);
            (26, [&311u32.to_be_bytes()[..], &[kind, 2 + hidden.len() as u8], &hidden].concat())
        });
        keys.into_iter().chain(self.grants.clone()).collect()
    }
}

fn octets(message: &Eap) -> Vec<u8> {
    let mut octets = Vec::new();
    message.emit(&mut octets);
    octets
}

/// Returns the concatenated values of all attributes of a type.
pub fn value(packet: &[u8], kind: u8) -> Vec<u8> {
    let (mut rest, mut value) = (&packet[HEADER_LEN..], Vec::new());
    while let [of, length, ..] = *rest {
        let (attribute, remainder) = rest.split_at(length.into());
        if of == kind {
            value.extend(&attribute[2..]);
        }
        rest = remainder;
    }
    value
}

/// Builds a response with a Message-Authenticator and a Response Authenticator. Long values are split across
/// attributes.
pub fn reply(request: &[u8], code: u8, attributes: &[(u8, Vec<u8>)], secret: &Secret) -> Vec<u8> {
    let signature = (SIGNATURE, vec![0; 16]);
    let mut octets = unsigned(request, code, &[&[signature], attributes].concat());
    let digest = hmac_md5(secret.as_bytes(), &[&octets]);
    octets[HEADER_LEN + 2..][..16].copy_from_slice(&digest);
    set_authenticator(octets, secret)
}

/// Like `reply`, without a Message-Authenticator.
pub fn bare(request: &[u8], code: u8, attributes: &[(u8, Vec<u8>)], secret: &Secret) -> Vec<u8> {
    set_authenticator(unsigned(request, code, attributes), secret)
}

fn unsigned(request: &[u8], code: u8, attributes: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let mut octets = vec![code, request[1], 0, 0];
    octets.extend(&request[AUTHENTICATOR]);
    for (kind, value) in attributes {
        for part in value.chunks(253) {
            octets.extend([*kind, 2 + part.len() as u8]);
            octets.extend(part);
        }
    }
    let length = octets.len() as u16;
    octets[2..4].copy_from_slice(&length.to_be_bytes());
    octets
}

fn set_authenticator(mut octets: Vec<u8>, secret: &Secret) -> Vec<u8> {
    let digest = md5(&[&octets, secret.as_bytes()]);
    octets[AUTHENTICATOR].copy_from_slice(&digest);
    octets
}

/// Encrypts an MS-MPPE key (RFC 2548, 2.4.2).
fn hide(request: &[u8], key: &[u8], salt: [u8; 2], secret: &Secret) -> Vec<u8> {
    let mut clear = [&[key.len() as u8][..], key].concat();
    clear.resize(clear.len().next_multiple_of(16), 0);
    let mut hidden = salt.to_vec();
    let mut mask = md5(&[secret.as_bytes(), &request[AUTHENTICATOR], &salt]);
    for part in clear.chunks(16) {
        let part: Vec<u8> = part.iter().zip(mask).map(|(octet, mask)| octet ^ mask).collect();
        mask = md5(&[secret.as_bytes(), &part]);
        hidden.extend(part);
    }
    hidden
}
