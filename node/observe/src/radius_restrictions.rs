//! Reports RADIUS restrictions that the gateway does not enforce.

use ipsec::policy::Identity;
use ipsec::radius::Attribute;

use super::{HealthCode, Observe};

/// Logs the restrictions of one user. Raises `radius-unenforced` if the user was admitted regardless.
pub fn report(observe: &Observe, peer: &Identity, radius: &str, attributes: &[Attribute], admitted: bool) {
    let (peer, attributes) = (peer.to_string(), names(attributes));
    if admitted {
        tracing::warn!(
            ?peer,
            radius,
            attributes,
            "user admitted although RADIUS restrictions are not enforced"
        );
        let text = format!("a user of radius.{radius} was admitted without enforcing {attributes}");
        observe.raise(HealthCode::RadiusUnenforced, text);
    } else {
        tracing::warn!(?peer, radius, attributes, "user rejected: RADIUS restrictions cannot be enforced");
        observe.metrics().radius_rejections.inc();
    }
}

/// Formats attribute names, such as `Filter-Id, Idle-Timeout`.
pub fn names(attributes: &[Attribute]) -> String {
    attributes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
