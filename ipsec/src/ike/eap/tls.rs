//! EAP-TLS, as server (RFC 5216; RFC 9190 with TLS 1.3): a certificate proves the peer within TLS, and a key follows from it.
//!
//! ```text
//!   identity                         ──>  start
//!   hello                            ──>  our certificate, piece by piece; the peer confirms each
//!   its certificate, piece by piece  ──>  we are content        (whatever is wrong: EAP failure, and no reason)
//!   confirmed                        ──>  EAP success; AUTH with the key is next, as with any method
//! ```
//!
//! An owner may die between any two messages: a `Talk` is plain data and goes to the standby with the rest of the half-open SA,
//! and whoever has it comes to the same octets (`crypto::tls`). The peer notices nothing.

use crypto::certificate::{AlternativeName, Certificate, name_text};
use crypto::tls::{Heard, Proven, Server};

use crate::datagram::Datagram;
use crate::limits::{CERTIFICATES_MAX, EAP_TLS_LEN_MAX, EAP_TLS_PIECE_LEN};
use crate::policy::{Auth, Connection, IdKind, Identity};
use crate::wire::eap_tls::Fragment;
use crate::wire::{self, EapCode, EapType, Header, Payloads};

use super::radius::{connections, named};
use super::{Eap, Stage, User, failure, request};
use crate::ike::responder::half_open::HalfOpen;
use crate::ike::{Context, DropReason, Endpoint, ExchangeResult, Verdict, authentication};

/// How far a peer has come in TLS.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::ike) struct Talk {
    /// As the peer calls itself.
    pub name: Vec<u8>,
    /// From its first flight on, and until it has proved itself.
    pub server: Option<Server>,
    /// Pieces of the flight that is coming.
    pub gathered: Vec<u8>,
    /// What is left of our own flight.
    pub rest: Vec<u8>,
    /// It has proved itself, and has to hear of it.
    pub user: Option<User>,
}

impl Talk {
    /// Octets that it takes.
    pub fn len(&self) -> usize {
        self.heard() + self.rest.len()
    }

    fn heard(&self) -> usize {
        self.gathered.len() + self.server.as_ref().map_or(0, Server::len)
    }

    /// The peer has said nothing of TLS yet.
    pub fn is_fresh(&self) -> bool {
        self.heard() == 0
    }
}

impl Endpoint {
    /// Begins with who calls itself `name`.
    //= TL-1
    pub(in crate::ike) fn begin_tls(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, connection): (Eap, &Connection),
        name: &[u8],
    ) -> Result<Verdict, DropReason> {
        let start = Fragment { start: true, ..Fragment::default() };
        let talk = Talk { name: name.to_vec(), ..Talk::default() };
        self.say(header, datagram, (Eap { connection: connection.name.clone(), ..eap }, talk), &start)
    }

    /// A message of the peer. `asked`: the identifier of what it answers.
    //= TL-1
    //= TL-2
    pub(in crate::ike) fn talk(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, mut talk): (Eap, Talk),
        (content, asked): (&[u8], u8),
        ctx: &mut Context<'_>,
    ) -> Result<Verdict, DropReason> {
        let name = named(&talk.name);
        let refused = |reason| (Some(name.clone()), reason);
        let piece = match Fragment::parse(content) {
            Ok(piece) if !piece.start => piece,
            _ => return self.fail(header, datagram, failure(asked), refused("garbled EAP-TLS")),
        };
        if !talk.rest.is_empty() || talk.user.is_some() {
            if !piece.is_empty() {
                return self.fail(
                    header,
                    datagram,
                    failure(asked),
                    refused("the peer does not take our part of TLS"),
                );
            }
            return match talk.user.take_if(|_| talk.rest.is_empty()) {
                Some(user) => {
                    let answer = Payloads::default().with(wire::Eap::result(EapCode::SUCCESS, asked));
                    let eap = Eap { stage: Stage::Auth(user), ..eap };
                    self.step(header, datagram, answer, eap, ExchangeResult::Done)
                }
                None => self.say_more(header, datagram, (eap, talk), None),
            };
        }
        let claimed = piece.length.and_then(|length| usize::try_from(length).ok()).unwrap_or_default();
        talk.gathered.extend(piece.data);
        if claimed.max(talk.heard()) > EAP_TLS_LEN_MAX {
            return self.fail(header, datagram, failure(asked), refused("more TLS than certificates need"));
        }
        if piece.more {
            return self.say(header, datagram, (eap, talk), &Fragment::default());
        }
        match self.hear_flight(header, datagram, &eap, &mut talk, ctx) {
            Ok(connection) => {
                let eap = Eap { connection: connection.unwrap_or(eap.connection), ..eap };
                let length = u32::try_from(talk.rest.len()).ok().filter(|length| *length > 0);
                self.say_more(header, datagram, (eap, talk), length)
            }
            Err(reason) => self.fail(header, datagram, failure(asked), refused(reason)),
        }
    }

    /// A whole flight. Where it is the last one: the name of the connection that is for this user.
    fn hear_flight(
        &self,
        header: &Header,
        datagram: &Datagram,
        eap: &Eap,
        talk: &mut Talk,
        ctx: &mut Context<'_>,
    ) -> Result<Option<String>, &'static str> {
        let (half_open, gateway) = (self.half_open.get(header.spi_r), ctx.gateway);
        let half_open = half_open.ok_or("its half-open SA is gone")?;
        let shown = gateway.connection(&eap.connection).ok_or("its connection is gone")?;
        let (Some(credential), Auth::Tls(authorities)) = (shown.credential(), &shown.remote_auth) else {
            return Err("its connection wants another proof by now");
        };
        let flight = std::mem::take(&mut talk.gathered);
        if flight.is_empty() {
            return Err("EAP-TLS without TLS");
        }
        let server = talk.server.get_or_insert_with(|| Server::new(ctx.rng));
        let heard = server.hear(flight, credential, authorities);
        let Heard { answer, proven } = heard.map_err(|failure| failure.text())?;
        talk.rest = answer;
        let Some(proven) = proven else { return Ok(None) };
        let (connection, user) = admit(half_open, datagram, shown, (eap, &talk.name), proven, ctx)?;
        (talk.server, talk.user) = (None, Some(user));
        Ok(Some(connection.name.clone()))
    }

    /// The next piece of our flight. `length`: of the whole, with the first one.
    fn say_more(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, mut talk): (Eap, Talk),
        length: Option<u32>,
    ) -> Result<Verdict, DropReason> {
        let rest = talk.rest.split_off(talk.rest.len().min(EAP_TLS_PIECE_LEN));
        let data = std::mem::replace(&mut talk.rest, rest);
        let piece = Fragment { start: false, more: !talk.rest.is_empty(), length, data };
        self.say(header, datagram, (eap, talk), &piece)
    }

    fn say(
        &mut self,
        header: &Header,
        datagram: &Datagram,
        (eap, talk): (Eap, Talk),
        piece: &Fragment,
    ) -> Result<Verdict, DropReason> {
        let answer = Payloads::default().with(request(header, EapType::TLS, &piece.emit()));
        let eap = Eap { stage: Stage::Tls(talk), ..eap };
        let verdict = self.step(header, datagram, answer, eap, ExchangeResult::Done)?;
        self.half_open.make_room(header.spi_r);
        Ok(verdict)
    }
}

/// Who it is that has the key of a certificate, and which connection lets that one in.
//= TL-3
fn admit<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    shown: &Connection,
    (eap, name): (&Eap, &[u8]),
    proven: Proven,
    ctx: &Context<'a>,
) -> Result<(&'a Connection, User), &'static str> {
    let Proven { mut chain, key } = proven;
    chain.truncate(CERTIFICATES_MAX);
    let own = chain.first().ok_or("no certificate")?;
    let names = names(own, name, eap.asked.id_i().and_then(|id| id.identity()));
    let mut reason = match names.is_empty() {
        true => "a certificate that does not name this identity",
        false => "no connection for this user",
    };
    for id in names {
        for connection in connections(half_open, datagram, shown, &id, ctx) {
            let Auth::Tls(authorities) = &connection.remote_auth else { continue };
            if eap.alone && !connection.proves_itself_in_eap() {
                continue;
            }
            match authentication::of_the_wanted_kind(connection, &id)
                .and_then(|()| authentication::believed(authorities, &chain, ctx))
            {
                Ok(path) => {
                    let user = User { id: id.clone(), key, admitted: None, certified: Some(path) };
                    return Ok((connection, user));
                }
                Err(why) => reason = why,
            }
        }
    }
    Err(reason)
}

/// Whom a certificate may be meant to prove: who the peer says that it is, in EAP or in IDi, where the certificate says so too.
/// Who leaves its name out, so that nobody on the way reads it, is whom the certificate names (RFC 9190, 2.1.7).
//= TL-3
fn names(certificate: &Certificate, said: &[u8], id_i: Option<Identity>) -> Vec<Identity> {
    let users = certificate.names.iter().filter_map(|name| match name {
        AlternativeName::Principal(name) => {
            Some(Identity { kind: IdKind::Rfc822, data: name.to_lowercase().into_bytes() })
        }
        _ => None,
    });
    let users: Vec<Identity> = users.collect();
    let text = String::from_utf8_lossy(said).to_lowercase();
    if text.is_empty() || text.starts_with('@') {
        return users.into_iter().chain(Identity::all_of(certificate)).collect();
    }
    let claimed = match name_text(said) {
        Some(_) => Identity { kind: IdKind::Dn, data: said.to_vec() },
        // Windows says so of a machine.
        None => Identity::parse(text.strip_prefix("host/").unwrap_or(&text)),
    };
    let vouched = |id: &Identity| id.is_named_by(certificate) || users.contains(id);
    [Some(claimed), id_i].into_iter().flatten().filter(vouched).collect()
}
