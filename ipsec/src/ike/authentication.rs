//! Who the peer is, and who we are: AUTH with a pre-shared key or a certificate, each side by its own method
//! (RFC 7296, 2.15; RFC 7427; RFC 4945).
//!
//! ```text
//!   IDi + AUTH method ─> connections that fit ─> key, or path ─ name ─ signature ─> PeerAuthenticated
//!   IDr + AUTH method ─> the one that we have begun ─> the same
//! ```
//!
//! The reasons are for the administrator. To the peer every failure is the same AUTHENTICATION_FAILED.

use crypto::Secret;
use crypto::certificate::{Authorities, Certificate, CertificationPath, Credential};
use crypto::hash::ct_eq;
use crypto::prf::Prf;

use crate::datagram::Datagram;
use crate::limits;
use crate::policy::{Auth, Connection, Gateway, Identity};
use crate::record::IkeKeys;
use crate::wire::{self, AuthMethod, Cert, CertEncoding, HashId, Id, Notify, NotifyType, Payload, Payloads};

use super::eap::User;
use super::eap::radius::Admitted;
use super::keys::IntAuth;
use super::responder::half_open::HalfOpen;
use super::{Context, keys, negotiate, ppk};

/// Extended key usages of a certificate that may connect: any, IKE, client and server of TLS, and the older ones for IKE
/// (RFC 4945, 5.1.3.12). Gateways of other vendors connect with the certificate that they serve with.
const PURPOSES: &[&[usize]] = &[
    &[2, 5, 29, 37, 0],
    &[1, 3, 6, 1, 5, 5, 7, 3, 17],
    &[1, 3, 6, 1, 5, 5, 7, 3, 2],
    &[1, 3, 6, 1, 5, 5, 7, 3, 1],
    &[1, 3, 6, 1, 5, 5, 8, 2, 2],
    &[1, 3, 6, 1, 5, 5, 7, 3, 5],
    &[1, 3, 6, 1, 5, 5, 7, 3, 6],
    &[1, 3, 6, 1, 5, 5, 7, 3, 7],
];

/// Shown by a value that only a verified AUTH payload yields.
pub(super) struct PeerAuthenticated {
    pub peer_id: Identity,
    /// By a RADIUS server.
    pub admitted: Option<Admitted>,
    /// By a certificate.
    pub certified: Option<CertificationPath>,
    /// The keys of the IKE SA, where a post-quantum pre-shared key was mixed into them.
    pub mixed: Option<Box<IkeKeys>>,
    /// The PPK_ID of that key.
    pub ppk_id: Option<Vec<u8>>,
    /// Only `peer` and `after_eap` make one.
    _verified: (),
}

/// Why somebody is turned away, and who it said it was.
pub(super) type Refused = (Option<Identity>, &'static str);

/// What the AUTH of one side covers: its first message and the other's nonce, with its key for its identity.
#[derive(Clone, Copy)]
pub(super) struct Covered<'a> {
    pub prf: Prf,
    pub message: &'a [u8],
    pub nonce: &'a [u8],
    pub sk_p: &'a Secret,
    pub int_auth: &'a IntAuth,
}

impl Covered<'_> {
    /// The AUTH value that follows from a key.
    fn keyed(&self, key: &Secret, id: &Id) -> Secret {
        keys::auth_psk(self.prf, key, self.message, self.nonce, self.sk_p, &id.body(), self.int_auth)
    }

    /// What is signed.
    fn signed(&self, id: &Id) -> Vec<u8> {
        keys::signed_octets(self.prf, self.message, self.nonce, self.sk_p, &id.body(), self.int_auth)
    }

    /// True when this AUTH was made with the key.
    fn fits(&self, key: &Secret, id: &Id, auth: &wire::Auth) -> bool {
        auth.method == AuthMethod::SHARED_KEY && ct_eq(self.keyed(key, id).as_bytes(), &auth.data)
    }
}

/// `mixed`: the keys with a post-quantum pre-shared key in them.
impl HalfOpen {
    fn covered_by_peer<'a>(&'a self, mixed: Option<&'a IkeKeys>) -> Covered<'a> {
        let HalfOpen { suite, keys, request, nonce_r, int_auth, .. } = self;
        let sk_p = &mixed.unwrap_or(keys).pi;
        Covered { prf: suite.prf, message: request, nonce: nonce_r, sk_p, int_auth }
    }

    fn covered_by_us<'a>(&'a self, mixed: Option<&'a IkeKeys>) -> Covered<'a> {
        let HalfOpen { suite, keys, reply, nonce_i, int_auth, .. } = self;
        let sk_p = &mixed.unwrap_or(keys).pr;
        Covered { prf: suite.prf, message: reply, nonce: nonce_i, sk_p, int_auth }
    }
}

/// Finds the connection for the identities and the method, and verifies AUTH.
//= IK-42
//= IK-43
//= IK-47
//= IK-51
pub(super) fn peer<'a>(
    half_open: &HalfOpen,
    datagram: &Datagram,
    payloads: &Payloads,
    ctx: &Context<'a>,
) -> Result<(&'a Connection, PeerAuthenticated), Refused> {
    let id_i = payloads.id_i().ok_or((None, "no IDi"))?;
    let peer_id = id_i.identity().ok_or((None, "an identity type that we do not know"))?;
    let failed = |reason| (Some(peer_id.clone()), reason);
    let asked_for = match payloads.id_r() {
        Some(id) => Some(id.identity().ok_or(failed("an identity type that we do not know"))?),
        None => None,
    };
    let address = datagram.peer.ip();
    let named =
        negotiate::connections(ctx.gateway, &half_open.suite, address, Some(&peer_id), asked_for.as_ref());
    let mut reason = "no connection for these identities";
    for connection in named {
        let chosen = ppk::choose(connection, (half_open.suite.prf, &half_open.keys), payloads, ctx);
        let verified = chosen.and_then(|(auth, mixed)| {
            let covered = half_open.covered_by_peer(mixed.as_deref());
            let certified = verify(covered, connection, (id_i, &peer_id), (payloads, &auth), ctx)?;
            Ok((certified, mixed))
        });
        match verified {
            Ok((certified, mixed)) => {
                let (peer_id, ppk_id) = (peer_id.clone(), ppk::named(payloads).filter(|_| mixed.is_some()));
                let peer =
                    PeerAuthenticated { peer_id, admitted: None, certified, mixed, ppk_id, _verified: () };
                return Ok((connection, peer));
            }
            Err(why) => reason = why,
        }
    }
    Err(failed(reason))
}

/// Whether the peer has proved to be who it says, in the way that the connection wants; by a certificate: which.
//= IK-42
//= IK-43
pub(super) fn verify(
    covered: Covered<'_>,
    connection: &Connection,
    (id, peer_id): (&Id, &Identity),
    (payloads, auth): (&Payloads, &wire::Auth),
    ctx: &Context<'_>,
) -> Result<Option<CertificationPath>, &'static str> {
    match (&connection.remote_auth, auth.method) {
        (Auth::Psk, AuthMethod::SHARED_KEY) => {
            let psk = ctx.gateway.psk(peer_id).ok_or("no secret for this identity")?;
            covered.fits(psk, id, auth).then_some(None).ok_or("wrong pre-shared key")
        }
        (Auth::Certificate(authorities), method) if method != AuthMethod::SHARED_KEY => {
            let path = signature(covered, authorities, (id, peer_id), payloads, auth, ctx)?;
            of_the_wanted_kind(connection, peer_id).map(|()| Some(path))
        }
        (Auth::Eap | Auth::Radius(_) | Auth::Tls(_), _) => Err("a user is wanted, by EAP"),
        _ => Err("another authentication method than configured"),
    }
}

/// The end of EAP: the peer, `user` by that, has the key that followed from it, and so have we. `asked` is its first
/// IKE_AUTH, `payloads` the last (RFC 7296, 2.16).
//= IK-48
//= PP-4
pub(super) fn after_eap(
    half_open: &HalfOpen,
    connection: &Connection,
    user: &User,
    asked: &Payloads,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<(PeerAuthenticated, Payloads), &'static str> {
    let id_i = asked.id_i().ok_or("no IDi")?;
    let (auth, mixed) = ppk::choose(connection, (half_open.suite.prf, &half_open.keys), payloads, ctx)?;
    if !half_open.covered_by_peer(mixed.as_deref()).fits(&user.key, id_i, &auth) {
        return Err("an AUTH that does not follow from EAP");
    }
    let covered = half_open.covered_by_us(mixed.as_deref());
    let ours = with_key(covered, &user.key, &Id::new(&connection.local_id));
    let User { id, admitted, certified, .. } = user.clone();
    let ppk_id = ppk::named(payloads).filter(|_| mixed.is_some());
    let peer = PeerAuthenticated { peer_id: id, admitted, certified, mixed, ppk_id, _verified: () };
    let answer = [Payload::from(ours)].into_iter().chain(said_of_ppk(&peer)).collect();
    Ok((peer, answer))
}

/// That we have the key which the peer has named.
fn said_of_ppk(peer: &PeerAuthenticated) -> Option<Payload> {
    peer.mixed.as_ref().map(|_| Notify::bare(NotifyType::PPK_IDENTITY).into())
}

//= IK-44
//= IK-55
fn signature(
    covered: Covered<'_>,
    authorities: &Authorities,
    (id, peer_id): (&Id, &Identity),
    payloads: &Payloads,
    auth: &wire::Auth,
    ctx: &Context<'_>,
) -> Result<CertificationPath, &'static str> {
    let chain = chain(payloads)?;
    let own = chain.first().ok_or("no certificate")?;
    let path = believed(authorities, &chain, ctx)?;
    if !peer_id.is_named_by(own) {
        return Err("a certificate that does not name this identity");
    }
    let key = own.key.as_ref().ok_or("a certificate with a key of an unknown kind")?;
    let (scheme, signature) = auth.signature().ok_or("a kind of signature that is not accepted")?;
    key.verify(scheme, &covered.signed(id), signature).then_some(path).ok_or("a wrong signature")
}

/// For an identity that a certificate names, and whose text fits the connection.
//= IK-46
pub(super) fn of_the_wanted_kind(connection: &Connection, id: &Identity) -> Result<(), &'static str> {
    connection.remote_id.is_of_kind(id).then_some(()).ok_or("an identity of another kind than remote.id")
}

/// The path that leads from the first certificate to one of these authorities, today.
//= EX-6
pub(super) fn believed(
    authorities: &Authorities,
    chain: &[Certificate],
    ctx: &Context<'_>,
) -> Result<CertificationPath, &'static str> {
    authorities.verify(chain, PURPOSES, ctx.utc.0 / 1_000).map_err(|distrust| distrust.text())
}

/// The certificates of a message: the first is its sender's own, the others may help to find a path. What cannot be read
/// among those is passed over; many send a root that nobody asked for.
//= IK-44
fn chain(payloads: &Payloads) -> Result<Vec<Certificate>, &'static str> {
    let sent = payloads.certs().filter(|cert| cert.encoding == CertEncoding::X509_SIGNATURE);
    let mut chain = Vec::new();
    for cert in sent.take(limits::CERTIFICATES_MAX) {
        match Certificate::from_der(&cert.data) {
            Ok(certificate) => chain.push(certificate),
            Err(_) if chain.is_empty() => return Err("a certificate that cannot be read"),
            Err(_) => {}
        }
    }
    Ok(chain)
}

/// Who we are, and what proves it to the peer that has called.
//= IK-42
//= IK-45
pub(super) fn ourselves(
    half_open: &HalfOpen,
    connection: &Connection,
    peer: &PeerAuthenticated,
    asked: &Payloads,
    ctx: &Context<'_>,
) -> Result<Payloads, &'static str> {
    let id_r = Id::new(&connection.local_id);
    let covered = half_open.covered_by_us(peer.mixed.as_deref());
    let hashes = &half_open.announced.hashes;
    let (certificates, auth) = match requested(connection, asked, ctx.gateway) {
        Some(credential) => with_certificate(covered, credential, &id_r, hashes)?,
        None => proof(covered, connection, (&id_r, &peer.peer_id), hashes, ctx)?,
    };
    Ok(answer(id_r, certificates, auth).iter().cloned().chain(said_of_ppk(peer)).collect())
}

/// A certificate of ours from an authority that the peer's CERTREQ names (RFC 7296, 3.7): that of the connection, else that
/// of another one in which we have the same identity. The connection stays: a peer does not choose what it is allowed.
//= IK-45
pub(super) fn requested<'a>(
    connection: &'a Connection,
    asked: &Payloads,
    gateway: &'a Gateway,
) -> Option<&'a Credential> {
    let trusted = || {
        let requests = asked.cert_reqs().filter(|it| it.encoding == CertEncoding::X509_SIGNATURE);
        requests.flat_map(|it| it.authorities.as_chunks().0)
    };
    let namesakes = gateway.connections.iter().filter(|it| it.local_id == connection.local_id);
    let mut ours =
        std::iter::once(connection.credential()?).chain(namesakes.filter_map(Connection::credential));
    ours.find(|credential| trusted().any(|hash| credential.above.contains(hash))).map(AsRef::as_ref)
}

/// What proves us to `peer_id`: with a certificate the whole chain, whether asked for or not, and AUTH.
//= IK-42
//= IK-45
pub(super) fn proof(
    covered: Covered<'_>,
    connection: &Connection,
    (id, peer_id): (&Id, &Identity),
    hashes: &[HashId],
    ctx: &Context<'_>,
) -> Result<(Payloads, wire::Auth), &'static str> {
    match &connection.local_auth {
        Auth::Psk => {
            let psk = ctx.gateway.psk(peer_id).ok_or("no secret for this identity")?;
            Ok((Payloads::default(), with_key(covered, psk, id)))
        }
        Auth::Certificate(credential) | Auth::Tls(credential) => {
            with_certificate(covered, credential, id, hashes)
        }
        Auth::Eap | Auth::Radius(_) => Err("a gateway does not prove itself by EAP"),
    }
}

/// IDr, the chain with ours first, and a signature.
pub(super) fn by_certificate(
    half_open: &HalfOpen,
    connection: &Connection,
    credential: &Credential,
) -> Result<Payloads, &'static str> {
    let id_r = Id::new(&connection.local_id);
    let (covered, hashes) = (half_open.covered_by_us(None), &half_open.announced.hashes);
    let (certificates, auth) = with_certificate(covered, credential, &id_r, hashes)?;
    Ok(answer(id_r, certificates, auth))
}

fn answer(id_r: Id, certificates: Payloads, auth: wire::Auth) -> Payloads {
    let id_r = std::iter::once(Payload::IdR(id_r));
    id_r.chain(certificates.iter().cloned()).chain([auth.into()]).collect()
}

fn with_key(covered: Covered<'_>, key: &Secret, id: &Id) -> wire::Auth {
    wire::Auth { method: AuthMethod::SHARED_KEY, data: covered.keyed(key, id).as_bytes().to_vec() }
}

//= IK-44
fn with_certificate(
    covered: Covered<'_>,
    credential: &Credential,
    id: &Id,
    hashes: &[HashId],
) -> Result<(Payloads, wire::Auth), &'static str> {
    let auth = wire::Auth::sign(&credential.key, hashes, &covered.signed(id))
        .ok_or("the peer verifies no signature of our key")?;
    let certificates = credential.chain.iter().map(|certificate| {
        let data = certificate.as_der().to_vec();
        Payload::Cert(Cert { encoding: CertEncoding::X509_SIGNATURE, data })
    });
    Ok((certificates.collect(), auth))
}
