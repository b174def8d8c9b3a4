//! Dynamic authorization: Disconnect-Request and CoA-Request, which end a session or change its timeout (RFC 5176).
//!
//! ```text
//!   datagram ─> DynamicRequest::open ─┬─ DiscardReason: dropped silently
//!                                     └─ command: Ok(DynamicCommand) | Err(Cause) ─> respond(result) ─> octets
//! ```
//!
//! Every attribute is mandatory: a request with an unsupported one has no effect and gets a NAK. Identification
//! attributes are only compared, and all of them must match.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crypto::Secret;

use super::packet::{PacketBuilder, RawRequest, open_request};
use super::restrictions::vendor_restrictions;
use super::{AUTHENTICATOR_LEN, Attribute, DiscardReason, PORT_VIRTUAL, TooLong, attribute, code};
use crate::record::{IkeRecord, Session};
use crate::types::Millis;

/// An authenticated Disconnect-Request or CoA-Request.
#[derive(Debug)]
pub struct DynamicRequest {
    secret: Secret,
    code: u8,
    identifier: u8,
    authenticator: [u8; AUTHENTICATOR_LEN],
    /// The attributes to echo in the response.
    echoed: Vec<(u8, Vec<u8>)>,
    /// The Event-Timestamp (UTC), if present.
    pub at: Option<Millis>,
    pub command: Result<DynamicCommand, Cause>,
    /// The attributes that are neither supported nor ignored. If there are any, `command` is an error.
    pub unsupported: Vec<Attribute>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DynamicCommand {
    pub action: DynamicAction,
    pub sessions: SessionFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DynamicAction {
    /// Ends the sessions.
    Disconnect,
    /// Ends the sessions after this many seconds (RFC 2865, 5.27).
    SetTimeout(u32),
}

/// The attributes that identify the sessions and the gateway. An absent attribute matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionFilter {
    /// The Acct-Session-Id, which is unique across all sessions.
    pub session: Option<Vec<u8>>,
    pub user: Option<Vec<u8>>,
    pub port: Option<u32>,
    pub addresses: Vec<IpAddr>,
    pub calling: Option<Vec<u8>>,
    pub called: Option<Vec<u8>>,
    pub gateway: Option<Vec<u8>>,
    pub gateway_addresses: Vec<IpAddr>,
}

/// The Error-Cause of a NAK (RFC 5176, 3.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Cause {
    UnsupportedAttribute = 401,
    MissingAttribute = 402,
    OtherGateway = 403,
    InvalidRequest = 404,
    UnsupportedService = 405,
    InvalidValue = 407,
    SessionNotFound = 503,
    /// Only in response to a Disconnect-Request.
    SessionNotRemovable = 504,
    ResourcesUnavailable = 506,
}

impl DynamicRequest {
    /// Authenticates and parses a request. Fails if it is forged, malformed or of another type.
    //= RA-12
    pub fn open(datagram: &[u8], secret: &Secret) -> Result<DynamicRequest, DiscardReason> {
        DynamicRequest::open_ignoring(datagram, secret, &[])
    }

    /// Like `open`, but skips the `ignored` attributes unless they are supported.
    pub fn open_ignoring(
        datagram: &[u8],
        secret: &Secret,
        ignored: &[Attribute],
    ) -> Result<DynamicRequest, DiscardReason> {
        let raw = open_request(datagram, secret)?;
        let RawRequest { code, identifier, authenticator, attributes } = &raw;
        if ![code::DISCONNECT_REQUEST, code::COA_REQUEST].contains(code) {
            return Err(DiscardReason::Malformed);
        }
        let made_at = attributes.iter().find(|(kind, _)| *kind == attribute::EVENT_TIMESTAMP);
        let seconds = made_at.map(|(_, value)| number(value).ok_or(DiscardReason::Malformed)).transpose()?;
        let is_echoed = |kind: &u8| [attribute::PROXY_STATE, attribute::STATE].contains(kind);
        let echoed = attributes.iter().filter(|(kind, _)| is_echoed(kind));
        let (command, unsupported) = DynamicCommand::read(*code, attributes, ignored);
        Ok(DynamicRequest {
            secret: secret.clone(),
            code: *code,
            identifier: *identifier,
            authenticator: *authenticator,
            echoed: echoed.map(|&(kind, value)| (kind, value.to_vec())).collect(),
            at: seconds.map(|seconds| Millis(u64::from(seconds) * 1_000)),
            command,
            unsupported,
        })
    }

    /// Returns the Request Authenticator, which identifies retransmissions of this request.
    pub fn authenticator(&self) -> [u8; AUTHENTICATOR_LEN] {
        self.authenticator
    }

    /// Builds the ACK or NAK for `result`.
    //= RA-14
    pub fn respond(&self, result: Result<(), Cause>) -> Result<Vec<u8>, TooLong> {
        let code = match (self.code, result) {
            (code::DISCONNECT_REQUEST, Ok(())) => code::DISCONNECT_ACK,
            (code::DISCONNECT_REQUEST, Err(_)) => code::DISCONNECT_NAK,
            (_, Ok(())) => code::COA_ACK,
            (_, Err(_)) => code::COA_NAK,
        };
        let mut builder = PacketBuilder::signed(code, self.identifier, self.authenticator);
        self.echoed.iter().for_each(|(kind, value)| builder.put(*kind, value));
        if let Err(cause) = result {
            builder.number(attribute::ERROR_CAUSE, cause as u32);
        }
        builder.finish_response(&self.secret)
    }
}

impl DynamicCommand {
    /// Returns the command, and the unsupported attributes that made it an error.
    //= RA-13
    fn read(
        code: u8,
        attributes: &[(u8, &[u8])],
        ignored: &[Attribute],
    ) -> (Result<DynamicCommand, Cause>, Vec<Attribute>) {
        let mut unsupported = Vec::new();
        let command = DynamicCommand::read_supported(code, attributes, &mut unsupported);
        unsupported.retain(|attribute| !ignored.contains(attribute));
        let command = match unsupported.first() {
            None => command,
            Some(Attribute::Standard(attribute::SERVICE_TYPE)) => Err(Cause::UnsupportedService),
            Some(_) => Err(Cause::UnsupportedAttribute),
        };
        (command, unsupported)
    }

    fn read_supported(
        code: u8,
        attributes: &[(u8, &[u8])],
        unsupported: &mut Vec<Attribute>,
    ) -> Result<DynamicCommand, Cause> {
        let (mut sessions, mut session_timeout) = (SessionFilter::default(), None);
        let disconnects = code == code::DISCONNECT_REQUEST;
        for &(kind, value) in attributes {
            match kind {
                attribute::ACCT_SESSION_ID => set_once(&mut sessions.session, value)?,
                attribute::USER_NAME => set_once(&mut sessions.user, value)?,
                attribute::NAS_PORT => {
                    let port = number(value).ok_or(Cause::InvalidValue)?;
                    if sessions.port.replace(port).is_some() {
                        return Err(Cause::InvalidRequest);
                    }
                }
                attribute::NAS_PORT_TYPE if number(value) == Some(PORT_VIRTUAL) => {}
                attribute::CALLING_STATION_ID => set_once(&mut sessions.calling, value)?,
                attribute::CALLED_STATION_ID => set_once(&mut sessions.called, value)?,
                attribute::NAS_IDENTIFIER => set_once(&mut sessions.gateway, value)?,
                attribute::FRAMED_IP_ADDRESS | attribute::FRAMED_IPV6_ADDRESS => {
                    sessions.addresses.push(address(value)?);
                }
                attribute::NAS_IP_ADDRESS | attribute::NAS_IPV6_ADDRESS => {
                    sessions.gateway_addresses.push(address(value)?);
                }
                attribute::SESSION_TIMEOUT if !disconnects => {
                    let seconds = number(value).ok_or(Cause::InvalidValue)?;
                    if session_timeout.replace(seconds).is_some() {
                        return Err(Cause::InvalidRequest);
                    }
                }
                // These describe the request rather than the session, or were processed earlier.
                attribute::EVENT_TIMESTAMP
                | attribute::MESSAGE_AUTHENTICATOR
                | attribute::PROXY_STATE
                | attribute::STATE => {}
                attribute::REPLY_MESSAGE | attribute::CLASS | attribute::ACCT_TERMINATE_CAUSE
                    if disconnects => {}
                attribute::VENDOR_SPECIFIC => match vendor_restrictions(value) {
                    named if named.is_empty() => unsupported.push(Attribute::Standard(kind)),
                    named => unsupported.extend(named),
                },
                _ => unsupported.push(Attribute::Standard(kind)),
            }
        }
        let action = if disconnects {
            Some(DynamicAction::Disconnect)
        } else {
            session_timeout.map(DynamicAction::SetTimeout)
        };
        match action {
            Some(action) if sessions.identifies_session() => Ok(DynamicCommand { action, sessions }),
            _ => Err(Cause::MissingAttribute),
        }
    }
}

impl SessionFilter {
    fn identifies_session(&self) -> bool {
        let SessionFilter { session, user, addresses, calling, .. } = self;
        session.is_some() || user.is_some() || calling.is_some() || !addresses.is_empty()
    }

    /// Returns whether the session matches all attributes, compared with the values reported to the server.
    //= RA-13
    pub fn matches(&self, record: &IkeRecord, session: &Session) -> bool {
        let fits = |wanted: &Option<Vec<u8>>, is: &[u8]| {
            wanted.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(is))
        };
        let has = |address| record.inner_addresses.contains(address);
        fits(&self.session, session.id.to_string().as_bytes())
            && self
                .user
                .as_ref()
                .is_none_or(|user| Session::user_key(user) == Session::user_key(&session.user))
            && self.port.zip(session.port).is_none_or(|(wanted, port)| wanted == port)
            && fits(&self.calling, record.path.peer.ip().to_string().as_bytes())
            && fits(&self.called, record.path.local.ip().to_string().as_bytes())
            && fits(&self.gateway, record.local_id.to_string().as_bytes())
            && self.addresses.iter().all(has)
    }
}

/// Stores an attribute that may appear only once.
fn set_once(place: &mut Option<Vec<u8>>, value: &[u8]) -> Result<(), Cause> {
    match place.replace(value.to_vec()) {
        None => Ok(()),
        Some(_) => Err(Cause::InvalidRequest),
    }
}

fn number(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_be_bytes)
}

fn address(value: &[u8]) -> Result<IpAddr, Cause> {
    let v4 = <[u8; 4]>::try_from(value).map(|octets| IpAddr::V4(Ipv4Addr::from(octets)));
    let v6 = || <[u8; 16]>::try_from(value).map(|octets| IpAddr::V6(Ipv6Addr::from(octets)));
    v4.or_else(|_| v6()).map_err(|_| Cause::InvalidValue)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::samples;

    const DISCONNECT: u8 = code::DISCONNECT_REQUEST;
    const CHANGE: u8 = code::COA_REQUEST;

    #[test]
    fn request_attributes_are_validated() {
        let id = (attribute::ACCT_SESSION_ID, &b"0700000012345678"[..]);
        let (user, timeout) =
            ((attribute::USER_NAME, &b"anna"[..]), (attribute::SESSION_TIMEOUT, &[0, 0, 1, 0][..]));
        let (class, stamp) = ((attribute::CLASS, &b"x"[..]), (attribute::EVENT_TIMESTAMP, &[0; 4][..]));
        let (filter, service) = ((11, &b"wide"[..]), (attribute::SERVICE_TYPE, &[0, 0, 0, 17][..]));
        let (gateway, short) =
            ((attribute::NAS_IDENTIFIER, &b"gw"[..]), (attribute::SESSION_TIMEOUT, &[1][..]));
        let odd = (attribute::FRAMED_IP_ADDRESS, &[10, 99, 0][..]);
        for (code, attributes, expected) in [
            (DISCONNECT, vec![id], Ok(DynamicAction::Disconnect)),
            (DISCONNECT, vec![user, class, stamp], Ok(DynamicAction::Disconnect)),
            (DISCONNECT, vec![], Err(Cause::MissingAttribute)),
            (DISCONNECT, vec![gateway], Err(Cause::MissingAttribute)),
            (DISCONNECT, vec![id, timeout], Err(Cause::UnsupportedAttribute)),
            (DISCONNECT, vec![id, filter], Err(Cause::UnsupportedAttribute)),
            (DISCONNECT, vec![user, user], Err(Cause::InvalidRequest)),
            (DISCONNECT, vec![odd], Err(Cause::InvalidValue)),
            (CHANGE, vec![id, timeout], Ok(DynamicAction::SetTimeout(256))),
            (CHANGE, vec![id], Err(Cause::MissingAttribute)),
            (CHANGE, vec![timeout], Err(Cause::MissingAttribute)),
            (CHANGE, vec![id, timeout, timeout], Err(Cause::InvalidRequest)),
            (CHANGE, vec![id, short], Err(Cause::InvalidValue)),
            (CHANGE, vec![id, timeout, class], Err(Cause::UnsupportedAttribute)),
            (CHANGE, vec![id, timeout, filter], Err(Cause::UnsupportedAttribute)),
            (CHANGE, vec![id, service], Err(Cause::UnsupportedService)),
        ] {
            assert_eq!(
                DynamicCommand::read(code, &attributes, &[]).0.map(|command| command.action),
                expected,
                "{attributes:?}"
            );
        }
    }

    #[test]
    fn ignored_attributes_are_skipped_but_never_widen_a_request() {
        let ignored =
            ["Filter-Id", "Framed-IP-Address", "Cisco-AVPair"].map(|it| Attribute::parse(it).unwrap());
        let (address, timeout) = ((8, &[10, 99, 0, 2][..]), (27, &[0, 0, 1, 0][..]));
        let (filter, rule, cisco) = ((11, &b"x"[..]), (92, &b"x"[..]), (26, &[0, 0, 0, 9, 1, 3, b'x'][..]));
        let command = DynamicCommand::read(CHANGE, &[address, filter, cisco, timeout], &ignored).0.unwrap();
        assert_eq!((command.action, command.sessions.addresses.len()), (DynamicAction::SetTimeout(256), 1));
        assert_eq!(
            DynamicCommand::read(CHANGE, &[address, filter], &ignored).0,
            Err(Cause::MissingAttribute)
        );
        assert_eq!(
            DynamicCommand::read(CHANGE, &[address, filter, rule, timeout], &ignored),
            (Err(Cause::UnsupportedAttribute), vec![Attribute::Standard(92)])
        );
    }

    //= test RA-13
    #[test]
    fn all_identification_attributes_must_match() {
        let (record, session) = (samples::record(7), Session { port: Some(5), ..samples::session() });
        let some = |text: &str| Some(text.as_bytes().to_vec());
        let ip = |text: &str| vec![text.parse().unwrap()];
        let whole = SessionFilter {
            session: some("0700000012345678"),
            user: some("anna"),
            port: Some(5),
            addresses: ip("10.99.0.2"),
            calling: some("198.51.100.7"),
            called: some("192.0.2.1"),
            gateway: some("gw.example.org"),
            gateway_addresses: ip("192.0.2.1"),
        };
        assert!(whole.matches(&record, &session) && SessionFilter::default().matches(&record, &session));
        assert!(SessionFilter { user: some("Anna"), ..whole.clone() }.matches(&record, &session));
        let others = [
            SessionFilter { session: some("0700000012345679"), ..whole.clone() },
            SessionFilter { port: Some(6), ..whole.clone() },
            SessionFilter { user: some("CORP\\anna"), ..whole.clone() },
            SessionFilter { addresses: ip("10.99.0.3"), ..whole.clone() },
            SessionFilter { calling: some("198.51.100.8"), ..whole.clone() },
            SessionFilter { called: some("192.0.2.2"), ..whole.clone() },
            SessionFilter { gateway: some("gw"), ..whole.clone() },
        ];
        for other in others {
            assert!(!other.matches(&record, &session), "{other:?}");
        }
    }
}
