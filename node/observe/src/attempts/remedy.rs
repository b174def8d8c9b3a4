//! The change that would fix each cause of a failed attempt.

use ipsec::ike::Cause;
use ipsec::policy::{Dialect, EspProposal, IkeProposal};
use node_config::suites;

use super::Outcome;

/// Maximum algorithms that a remedy names as not accepted.
const WORDS_MAX: usize = 6;

pub fn of(cause: Cause, outcome: &Outcome) -> String {
    let table = format!("connections.{}", outcome.connection.as_deref().unwrap_or("NAME"));
    let user = outcome.peer_id.as_deref().filter(|name| is_shell_safe(name)).unwrap_or("NAME");
    match cause {
        Cause::Ikev1 => {
            "set the peer to IKEv2 (strongSwan: version = 2); L2TP/IPsec and Cisco IPsec clients \
                         use IKEv1, which pontoon does not support"
                .into()
        }
        Cause::AddressUnknown => {
            format!("add the peer's address to {table}.remote.address, or remove that key")
        }
        Cause::LocalAddress => format!("make the peer connect to {table}.local.address, or change that key"),
        Cause::NodeAddress => "make the peer connect to an outside service address; check the DNS name that it uses, and \
                               any port forwarding"
            .into(),
        Cause::SourceAddress => format!(
            "set {table}.local.address to the service address by which the peer knows the gateway; if that is \
             the one that was used, compare the peer's proposals with {table}.ike"
        ),
        Cause::IkeProposal => proposals(outcome, &format!("{table}.ike"), |text| {
            Some(suites::ike(text, Dialect::LATEST).ok()?.iter().all(IkeProposal::is_legacy))
        }),
        Cause::EspProposal => proposals(outcome, &format!("the child's esp in {table}"), |text| {
            Some(suites::esp(text, Dialect::LATEST).ok()?.iter().all(EspProposal::is_legacy))
        }),
        Cause::NoIkeAuth => {
            "allow UDP 500 and 4500 in both directions, and IP fragments; check in the peer's \
                             log that it found its own key or certificate"
                .into()
        }
        Cause::FragmentsLost => {
            "lower the peer's IKE fragment size (strongSwan: charon.fragment_size), or fix \
                                 the MTU of the path"
                .into()
        }
        Cause::IdentityUnknown => format!("correct the peer's identity, or make {table}.remote.id match it"),
        Cause::GatewayId => format!("set the remote identity on the peer to the value of {table}.local.id"),
        Cause::AuthMethod => {
            format!("set the peer to the method in {table}.remote.auth, or add a connection for its method")
        }
        Cause::PskMissing => {
            "add a table under [secrets] with a psk, and with the peer's identity in ids".into()
        }
        Cause::PskWrong => {
            "enter the same key on the peer and under [secrets]; look for quotes, spaces and a \
                            0x or 0s prefix"
                .into()
        }
        Cause::CertMissing => {
            "install a certificate on the peer and make it send it (strongSwan: send_cert = always)".into()
        }
        Cause::CertUntrusted => format!(
            "issue the peer a certificate from an accepted CA, or add its CA to [authorities] and allow it in \
             {table}.remote; the peer must also send any intermediate CA"
        ),
        Cause::CertExpired => {
            "renew the certificate or its CA; if the dates are right, correct the clocks of the nodes".into()
        }
        Cause::CertRevoked => "issue a new certificate, if the peer should have access".into(),
        Cause::CertStatusUnknown => "make the CA's current revocation status available to the nodes; \
                                     pontoon events --kind config shows failed downloads"
            .into(),
        Cause::CertIdentity => format!(
            "set the peer's identity to a name in its certificate, of the type that {table}.remote.id has; a \
             common name alone does not count"
        ),
        Cause::CertUnusable => format!(
            "issue a certificate for client authentication, with a key and a signature that are supported and \
             that {table}.remote.signatures allows"
        ),
        Cause::SignatureInvalid => "install the private key that belongs to the peer's certificate".into(),
        Cause::PpkMissing => format!("add a table under [secrets] with the ppk that {table}.ppk.id names"),
        Cause::PpkUnused => format!("configure the PPK on the peer, or set {table}.ppk.required = false"),
        Cause::PpkUnknown => {
            format!(
                "correct the peer's PPK identity, or add that ppk under [secrets] and allow it in {table}.ppk.id"
            )
        }
        Cause::PpkWrong => {
            "enter the same post-quantum pre-shared key on the peer and under [secrets]".into()
        }
        Cause::UserUnknown => format!("correct the user name on the peer, or run: pontoon user add {user}"),
        Cause::PasswordThrottled => "stop the client that sends wrong passwords from this address, and try again \
                                     after up to 5 minutes; other addresses are not blocked"
            .into(),
        Cause::PasswordWrong => format!(
            "correct the password on the peer, or change it: under [secrets], or else with pontoon user passwd {user}"
        ),
        Cause::UserDisabled => format!("pontoon user enable {user}"),
        Cause::UserExpired => format!("pontoon user set {user} --expires TIME, or --expires never"),
        Cause::UserNotAdmitted => format!("make {table}.remote.id or remote.eap_id match this user"),
        Cause::EapMethod => format!("set the peer to the EAP method in {table}.remote.auth"),
        Cause::EapSilent => {
            "check that the peer trusts the gateway's CA and expects its identity, that the user \
                             answered the prompt in time, and that the path passes fragments"
                .into()
        }
        Cause::EapAborted => {
            "check that the peer has a password or certificate for this user; its log has the reason".into()
        }
        Cause::EapTls => {
            "enable TLS 1.2 or 1.3 with ECDHE and AEAD ciphers on the peer; its log has the reason".into()
        }
        Cause::EapKey => {
            "use an EAP method that derives a key, and make the RADIUS server send the MS-MPPE keys".into()
        }
        Cause::RadiusRejected => "look up this user in the RADIUS server's log: it has the reason".into(),
        Cause::RadiusTimeout => {
            "check that the RADIUS servers are reachable, know every node as a client, and have the same secret; \
             if one waits for a second factor, raise `timeout` under [radius]"
                .into()
        }
        Cause::RadiusRestriction => {
            "remove the attribute from the server's reply, or ignore it under [radius] (docs/clients/radius.md)"
                .into()
        }
        Cause::RadiusInvalid => {
            "check the EAP configuration and the replies of the RADIUS server, and the peer's EAP identity".into()
        }
        Cause::GatewayRejected => format!(
            "on the peer, trust the CA of the gateway's certificate (or enter the same pre-shared key), and \
             expect the identity in {table}.local.id"
        ),
        Cause::GatewayCredential => {
            format!("give {table}.local a key or certificate that this peer supports")
        }
        Cause::Selectors => format!(
            "make the networks overlap on both sides: change them on the peer, or the child's local_ts and \
             remote_ts in {table}; an outer address that is routed elsewhere must be in remote.address"
        ),
        Cause::PoolFull => {
            "add addresses to the pool under [pools], or end unused tunnels (pontoon sas lists them)".into()
        }
        Cause::NoEsp => format!(
            "if a firewall or a provider drops IP protocol 50, set {table}.encap = true; otherwise check that the \
             hosts behind the peer respond, and that the peer routes their replies into the tunnel without NAT"
        ),
        Cause::NoReply => {
            let peer = node_api::output::shell_quoted(outcome.peer_id.as_deref().unwrap_or("PEER"));
            format!("run `pontoon trace {peer} HOST[:PORT]` for a host that the peer must reach; often that host has no route back")
        }
        Cause::SnatPorts => "list more addresses in the pool's snat, or make the pool smaller".into(),
        Cause::SnatLimit => {
            "find the program that opens them; otherwise raise the pool's snat_connections or nf_conntrack_max".into()
        }
        Cause::PoolMissing => {
            format!(
                "give {table} a pool with addresses of the requested family, or change what the peer requests"
            )
        }
        Cause::AddressNotRequested => {
            format!("make the peer request an address (strongSwan: vips = 0.0.0.0), or remove {table}.pool")
        }
        Cause::ChildLimit => "use fewer child SAs with several networks each, or a second IKE SA".into(),
        Cause::SelectorLimit => {
            format!("let the peer request fewer networks, or list them in the children of {table}")
        }
        Cause::Childless => format!("make {table}.childless agree with the peer, or remove that key"),
        Cause::Superseded => format!(
            "none if the peer is connected; if several devices share this identity, set {table}.unique = \"never\""
        ),
        Cause::AddressChanged => format!("connect from one stable address, or give {table} a pool and a remote.address with all of them"),
        Cause::NatForbidden => "allow NAT traversal on the peer, or remove the NAT from the path".into(),
        Cause::Unresolved => format!(
            "check that every node resolves {table}.remote.address, to a family of which it has a service address"
        ),
        Cause::PeerSilent => format!(
            "check that {table}.remote.address is right, that the peer runs, and that UDP 500 and 4500 pass in \
             both directions; with several service addresses, also check {table}.local.address"
        ),
        Cause::PeerRefused => "look up the time of this attempt in the peer's log: it has the reason".into(),
        Cause::Malformed => "update the peer's software; pontoon capture records its messages".into(),
        Cause::Reconfigured => "connect again: the configuration changed in the meantime".into(),
        Cause::TunnelLimit => format!("none for an abandoned tunnel; otherwise raise {table}.max_tunnels"),
        Cause::RequestRate => "find the fault in the peer, or close its tunnel with pontoon terminate".into(),
        Cause::SourceLimit => "connect again; if it persists, find the host at this address that floods".into(),
        Cause::Overload => "connect again; if it persists, check pontoon status for a lost quorum, and \
                            pontoon_ike_half_open for a flood"
            .into(),
        Cause::Internal => "connect again; if it persists, report it with the node's log".into(),
    }
}

/// Returns the remedy for a proposal mismatch. `parse` returns `None` if a text is not a proposal that pontoon
/// implements, and else whether it is weak.
fn proposals(outcome: &Outcome, key: &str, parse: impl Fn(&str) -> Option<bool>) -> String {
    let Some(offered) = &outcome.offered else {
        return format!("compare the peer's proposals, including its key exchange groups, with {key}");
    };
    let accepted: Vec<&str> = outcome.accepted.iter().flat_map(|text| text.split(['-', ',', ' '])).collect();
    let mut refused: Vec<&str> = Vec::new();
    for word in offered.split(['-', ',', ' ']).filter(|word| !word.is_empty() && !accepted.contains(word)) {
        if !refused.contains(&word) {
            refused.push(word);
        }
    }
    let change = match refused.len() {
        1..=WORDS_MAX => format!("set the peer to an accepted proposal (without {})", refused.join(", ")),
        _ => "set the peer to an accepted proposal".to_owned(),
    };
    let usable = offered.split(", ").filter_map(|proposal| {
        let words = proposal.split('-').filter(|word| suites::check_word(word, Dialect::LATEST).is_ok());
        let text = words.collect::<Vec<_>>().join("-");
        parse(&text).map(|is_weak| (is_weak, text))
    });
    match usable.min_by_key(|(is_weak, _)| *is_weak) {
        Some((false, text)) => format!("{change}, or add \"{text}\" to {key}"),
        Some((true, text)) => format!("{change}; as a last resort, add the weak \"{text}\" to {key}"),
        None => format!("{change}: pontoon implements none of its proposals"),
    }
}

/// Returns true if a name from a peer can be part of a command that an administrator pastes into a shell.
fn is_shell_safe(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "@._-".contains(c))
}
