//! `pontoon trace`: follows one probe between a peer and a host, and prints each step up to the one that fails.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use node_api::admin::ApiRole;
use node_api::error::{Exit, UserError};
use node_api::rows;
use node_api::trace::{Cause, IS_SITE, Trace, TraceRequest};
use node_control::{call, is_unknown_request};

use super::Context;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct TraceArgs {
    /// An identity, an inner or outer address, or a connection
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub peer: String,
    /// A host on our side or behind the peer; with a port, the probe is a TCP SYN instead of an echo request
    #[arg(value_name = "HOST[:PORT]")]
    pub host: String,
    /// The probe's source address [default: one from the tunnel's selectors]
    #[arg(long, value_name = "ADDRESS")]
    pub from: Option<IpAddr>,
}

pub fn execute(TraceArgs { peer, host, from }: TraceArgs, context: &Context) -> Result<Exit, UserError> {
    let (host, port) = resolve(&host, from)?;
    let request = TraceRequest { peer, host, port, from };
    let any_peer = || context.slow_call(call::TraceSite(request.clone()), TIMEOUT);
    // The socket has every role, and a refused call would leave an audit record.
    let is_admin = context.global.remote.api.is_none() || context.call(call::Whoami)?.role == ApiRole::Admin;
    let first = if is_admin { any_peer() } else { context.slow_call(call::Trace(request.clone()), TIMEOUT) };
    let trace = match first {
        Err(error) if error.what == IS_SITE => any_peer(),
        Err(error) if is_unknown_request(&error) => {
            Err(UserError::failed("the daemon's release cannot trace")
                .hint("systemctl restart pontoon   (to run the installed release)"))
        }
        trace => trace,
    }?;
    context.out.document(&trace, text, |trace| rows!(for it in &trace.steps => step, ok, text))?;
    Ok(match trace.cause {
        _ if trace.replied => Exit::Done,
        Some(Cause::NoTunnel) => {
            context.suggest_peers(&request.peer);
            Exit::NotFound
        }
        _ => Exit::Failed,
    })
}

/// A name stands for an address of the family of `from`, or else preferably for an IPv4 address.
fn resolve(text: &str, from: Option<IpAddr>) -> Result<(IpAddr, Option<u16>), UserError> {
    let unusable = |why: String| {
        UserError::usage(format!("{text:?} is not a host with an optional port"))
            .why(why)
            .hint("10.10.0.5, 10.10.0.5:443, '[2001:db8::5]:443' or wiki.example.org:443")
    };
    if let Ok(address) = text.trim_start_matches('[').trim_end_matches(']').parse() {
        return Ok((address, None));
    }
    let has_port = text.contains(':');
    let found = if has_port { text.to_socket_addrs() } else { (text, 0).to_socket_addrs() };
    let is_ipv6 = from.is_some_and(|it| it.is_ipv6());
    let found = found.map_err(|error| unusable(error.to_string()))?.min_by_key(|it| it.is_ipv6() != is_ipv6);
    let found: SocketAddr = found.ok_or_else(|| unusable("the name has no address".to_owned()))?;
    Ok((found.ip(), has_port.then(|| found.port())))
}

fn text(trace: &Trace) -> String {
    let result = |ok| if ok { "ok" } else { "failed" };
    let steps = trace.steps.iter().map(|it| format!("{:<8}{:<11}{}\n", result(it.ok), it.step, it.text));
    steps.chain(trace.fix.iter().map(|fix| format!("fix     {fix}\n"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_has_an_optional_port() {
        for (text, expected) in [
            ("10.10.0.5", Some(("10.10.0.5", None))),
            ("10.10.0.5:443", Some(("10.10.0.5", Some(443)))),
            ("2001:db8::5", Some(("2001:db8::5", None))),
            ("[2001:db8::5]:443", Some(("2001:db8::5", Some(443)))),
            ("10.10.0.5:70000", None),
        ] {
            assert_eq!(
                resolve(text, None).ok(),
                expected.map(|(ip, port)| (ip.parse().unwrap(), port)),
                "{text}"
            );
        }
    }
}
