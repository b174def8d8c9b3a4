//! The causes of failed attempts. Their codes are stable: they appear in logs, JSON and metric labels.

use crypto::certificate::ChainError;
use crypto::tls::HandshakeError;

use crate::wire::NotifyType;

macro_rules! causes {
    ($($(#[$doc:meta])* $name:ident $code:literal)*) => {
        /// The class of a failure. Failures with the same remedy share a cause.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Cause {
            $($(#[$doc])* $name,)*
        }

        impl Cause {
            pub const ALL: &[Cause] = &[$(Cause::$name),*];

            /// Returns the stable code, which docs/reference/causes.md explains.
            pub fn code(self) -> &'static str {
                match self {
                    $(Cause::$name => $code,)*
                }
            }
        }
    };
}

causes! {
    Ikev1 "ikev1"
    AddressUnknown "address-unknown"
    /// The peer has called a service address that its connection does not have.
    LocalAddress "local-address"
    /// The peer has called a node's own address, which is not a service address.
    NodeAddress "node-address"
    /// The peer refused our IKE_SA_INIT, and may know the gateway by another of its service addresses.
    SourceAddress "source-address"
    IkeProposal "ike-proposal"
    NoIkeAuth "no-ike-auth"
    FragmentsLost "fragments-lost"
    IdentityUnknown "identity-unknown"
    /// The peer asks for an identity that the gateway does not have.
    GatewayId "gateway-id"
    AuthMethod "auth-method"
    PskMissing "psk-missing"
    PskWrong "psk-wrong"
    CertMissing "cert-missing"
    CertUntrusted "cert-untrusted"
    CertExpired "cert-expired"
    CertRevoked "cert-revoked"
    CertStatusUnknown "cert-status-unknown"
    CertIdentity "cert-identity"
    CertUnusable "cert-unusable"
    SignatureInvalid "signature-invalid"
    /// The gateway lacks the post-quantum pre-shared key that its own connection requires.
    PpkMissing "ppk-missing"
    PpkUnused "ppk-unused"
    PpkUnknown "ppk-unknown"
    PpkWrong "ppk-wrong"
    UserUnknown "user-unknown"
    PasswordWrong "password-wrong"
    PasswordThrottled "password-throttled"
    UserNotAdmitted "user-not-admitted"
    UserDisabled "user-disabled"
    UserExpired "user-expired"
    EapMethod "eap-method"
    EapSilent "eap-silent"
    EapAborted "eap-aborted"
    EapTls "eap-tls"
    EapKey "eap-key"
    RadiusRejected "radius-rejected"
    RadiusTimeout "radius-timeout"
    RadiusRestriction "radius-restriction"
    RadiusInvalid "radius-invalid"
    /// The peer does not accept the gateway's authentication.
    GatewayRejected "gateway-rejected"
    /// The gateway cannot authenticate itself to this peer.
    GatewayCredential "gateway-credential"
    EspProposal "esp-proposal"
    Selectors "selectors"
    PoolFull "pool-full"
    PoolMissing "pool-missing"
    AddressNotRequested "address-not-requested"
    ChildLimit "child-limit"
    /// The selectors that the peer has chosen exceed the limit of one IKE SA.
    SelectorLimit "selector-limit"
    Childless "childless"
    Superseded "superseded"
    /// A newer login has replaced this one, because its identity had too many.
    TunnelLimit "tunnel-limit"
    /// A logged-in peer sends more requests or rekeys than a login may.
    RequestRate "request-rate"
    /// An address has its share of the work and memory for unauthenticated peers.
    SourceLimit "source-limit"
    AddressChanged "address-changed"
    NatForbidden "nat-forbidden"
    Unresolved "unresolved"
    PeerSilent "peer-silent"
    /// The peer answered our request with an error that has no more specific cause.
    PeerRefused "peer-refused"
    Malformed "malformed"
    Reconfigured "reconfigured"
    Overload "overload"
    Internal "internal"
    /// The peer of an established tunnel is alive, and only outbound ESP flows.
    NoEsp "no-esp"
    /// Source NAT refuses connections of an established tunnel.
    SnatPorts "snat-ports"
    SnatLimit "snat-limit"
    /// Only inbound ESP flows on an established tunnel.
    NoReply "no-reply"
}

/// A cause with its description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    pub cause: Cause,
    pub text: &'static str,
}

impl Cause {
    pub const fn because(self, text: &'static str) -> Reason {
        Reason { cause: self, text }
    }

    /// Returns the cause that an error notify stands for. `proposal` is that of NO_PROPOSAL_CHOSEN in this exchange.
    pub(in crate::ike) fn of_notify(notify: Option<NotifyType>, proposal: Cause) -> Cause {
        match notify {
            Some(NotifyType::NO_PROPOSAL_CHOSEN | NotifyType::INVALID_KE_PAYLOAD) => proposal,
            Some(NotifyType::TS_UNACCEPTABLE | NotifyType::SINGLE_PAIR_REQUIRED) => Cause::Selectors,
            Some(NotifyType::AUTHENTICATION_FAILED) => Cause::GatewayRejected,
            _ => Cause::PeerRefused,
        }
    }
}

impl From<ChainError> for Reason {
    fn from(error: ChainError) -> Reason {
        let cause = match error {
            ChainError::UnknownIssuer | ChainError::NotPinned => Cause::CertUntrusted,
            ChainError::Validity => Cause::CertExpired,
            ChainError::Revoked => Cause::CertRevoked,
            ChainError::RevocationUnknown => Cause::CertStatusUnknown,
            _ => Cause::CertUnusable,
        };
        cause.because(error.text())
    }
}

impl From<HandshakeError> for Reason {
    fn from(error: HandshakeError) -> Reason {
        let cause = match error {
            HandshakeError::NoCertificate => Cause::CertMissing,
            HandshakeError::ShortKey => Cause::CertUnusable,
            HandshakeError::BadSignature => Cause::SignatureInvalid,
            HandshakeError::CertificateRejected => Cause::GatewayRejected,
            HandshakeError::Internal => Cause::Internal,
            HandshakeError::Malformed | HandshakeError::Incompatible | HandshakeError::Alert => Cause::EapTls,
        };
        cause.because(error.text())
    }
}
