//! The EAP methods that a RADIUS server may run: which are admitted, and which prove the user's name.
//!
//! A server returns the EAP identity as User-Name, and the peer chooses that identity. Only a method that looks up the
//! password by it proves it. PEAP and TTLS authenticate an inner name, and EAP-TLS a certificate (RFC 3748, 7.3).

use crate::policy::Radius;
use crate::wire::EapType;

const MD5: EapType = EapType(4);
const OTP: EapType = EapType(5);
const GTC: EapType = EapType(6);
const TTLS: EapType = EapType(21);
const PEAP: EapType = EapType(25);

/// The names of methods, in the order in which the gateway asks a server for them by default.
pub const NAMED: [(&str, EapType); 13] = [
    ("eap-mschapv2", EapType::MSCHAPV2),
    ("eap-tls", EapType::TLS),
    ("eap-peap", PEAP),
    ("eap-ttls", TTLS),
    ("eap-fast", EapType(43)),
    ("eap-teap", EapType(55)),
    ("eap-pwd", EapType(52)),
    ("eap-sim", EapType(18)),
    ("eap-aka", EapType(23)),
    ("eap-aka-prime", EapType(50)),
    ("eap-md5", MD5),
    ("eap-otp", OTP),
    ("eap-gtc", GTC),
];

/// Returns false for Identity, Notification and Nak, which authenticate nothing (RFC 3748, 5).
pub(crate) fn is_method(kind: EapType) -> bool {
    kind > EapType::NAK
}

/// Returns true for the methods that are known to derive no key.
pub fn is_keyless(method: EapType) -> bool {
    [MD5, OTP, GTC].contains(&method)
}

/// Returns true for the methods that look up the password by the EAP identity.
pub(crate) fn looks_up_name(method: EapType) -> bool {
    method == EapType::MSCHAPV2 || is_keyless(method)
}

impl Radius {
    /// Returns true if users may authenticate with `method`.
    pub(crate) fn admits(&self, method: EapType) -> bool {
        let is_listed = self.methods.is_empty() || self.methods.contains(&method);
        is_method(method) && is_listed && (self.keyless_eap || !is_keyless(method))
    }

    /// Returns the content of a Nak that asks for the admitted methods (RFC 3748, 5.3.1).
    pub(crate) fn wanted_methods(&self) -> Vec<u8> {
        let named = NAMED.map(|(_, method)| method);
        let all = if self.methods.is_empty() { &named[..] } else { &self.methods[..] };
        all.iter().filter(|method| self.admits(**method)).map(|method| method.0).collect()
    }

    /// Returns true if the name of a user who was accepted after `method` is that user's own.
    pub(crate) fn verifies_name(&self, method: Option<EapType>) -> bool {
        self.names_verified || method.is_some_and(looks_up_name)
    }

    /// Returns for each admitted method whether it proves the user's name.
    pub fn name_checks(&self) -> Vec<bool> {
        self.wanted_methods().into_iter().map(|method| self.verifies_name(Some(EapType(method)))).collect()
    }

    /// Returns true if the groups and pools of a user who was accepted after `method` are that user's own. FreeRADIUS
    /// looks them up by the claimed name with EAP-TLS, but not with PEAP and TTLS.
    pub(crate) fn verifies_groups(&self, method: Option<EapType>) -> bool {
        self.verifies_name(method) || [Some(PEAP), Some(TTLS)].contains(&method)
    }
}
