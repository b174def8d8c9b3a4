//! Describes a certificate that is not valid or expires soon, for `pontoon check` and for health.

use crypto::certificate::Certificate;
use ipsec::policy::Identity;

/// The longest time before its expiry at which a certificate is reported.
const WARNING_MAX_S: i64 = 14 * 86_400;

/// A short-lived certificate is reported in the last quarter of its lifetime. ACME clients renew it before the last third.
const LIFETIME_DIVISOR: i64 = 4;

pub const EXPIRED: &str = "expired on";

#[derive(Debug)]
pub struct Expiry {
    /// False if the certificate has expired or is not valid yet.
    pub is_valid: bool,
    pub text: String,
}

impl Expiry {
    /// Returns `None` if there is nothing to report. Times are Unix seconds, which `date` formats.
    pub fn of(certificate: &Certificate, now_s: i64, date: fn(i64) -> String) -> Option<Expiry> {
        let (from, until) = certificate.valid;
        let (is_valid, verb, at) = if now_s > until {
            (false, EXPIRED, until)
        } else if now_s < from {
            (false, "is not valid before", from)
        } else if until - now_s < WARNING_MAX_S.min((until - from) / LIFETIME_DIVISOR) {
            (true, "expires on", until)
        } else {
            return None;
        };
        Some(Expiry {
            is_valid,
            text: format!("the certificate of {} {verb} {}", name_of(certificate), date(at)),
        })
    }
}

/// Returns the subject or, if that is empty (RFC 5280, 4.1.2.6), the first alternative name.
fn name_of(certificate: &Certificate) -> String {
    let names = [Identity::subject_of(certificate)].into_iter().chain(Identity::all_of(certificate));
    names
        .map(|name| name.to_string())
        .find(|name| !name.is_empty())
        .unwrap_or_else(|| "an empty subject".to_owned())
}
