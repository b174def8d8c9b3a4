//! Reads the intervals of a connection's liveness checks: `dpd` and `dpd_idle`.

use std::sync::Arc;

use crypto::certificate::TrustStore;
use ipsec::policy::{Auth, Child, DpdIdle};

use super::Compiler;
use crate::diagnostic::Code;
use crate::notes::Format;
use crate::reader::Reader;

const DPD_MS: u64 = 30_000;
const DPD_MS_MIN: u64 = 1_000;
const DPD_IDLE: DpdIdle = DpdIdle { ms: 5 * 60_000, is_for_nat_clients: true };

impl<'a> Compiler<'a> {
    /// Returns both intervals of the connection `name`, whose peers authenticate with `auth`.
    pub(super) fn dpd(
        &self,
        table: &mut Reader<'a>,
        name: &str,
        auth: Option<&Auth<Arc<TrustStore>>>,
        children: &[Child],
    ) -> (u64, DpdIdle) {
        let dpd = table.duration_ms("dpd");
        self.at_least(&dpd, DPD_MS_MIN, "dpd", "1s");
        if let Some(zero) = dpd.as_ref().filter(|dpd| dpd.value == 0) {
            let (setting, fix) = match self.notes.format {
                Format::Toml => ("disables dpd", "dpd = \"30s\""),
                Format::Swanctl => ("has dpd_delay = 0", "dpd_delay = 30s"),
                Format::IpsecConf(_) => ("has dpddelay=0", "dpddelay=30s"),
            };
            let text = format!("connection {name:?} {setting}: a dead peer is detected only at rekey");
            self.notes.advice(&zero.span, text).help(format!("write  {fix}"));
        }
        let dpd_ms = dpd.as_ref().map_or(DPD_MS, |dpd| dpd.value);
        if !self.is_v6() {
            return (dpd_ms, DpdIdle::default());
        }

        // The end of an accounted session is billed, and may admit the user's next one.
        let has_accounting = matches!(auth, Some(Auth::Radius(radius)) if radius.accounting);
        let Some(idle) = table.duration_ms("dpd_idle") else {
            // A dead tunnel must hold nothing but an address of its own. A backup may wait for its networks, and a
            // RADIUS server may give its address to the user's next login.
            let has_networks = children.iter().any(|child| !child.remote_ts.is_empty());
            let has_default = dpd.is_none() && !has_networks && !matches!(auth, Some(Auth::Radius(_)));
            return (dpd_ms, if has_default { DPD_IDLE } else { DpdIdle::default() });
        };
        if (1..dpd_ms).contains(&idle.value) {
            self.notes
                .error(Code::Value, &idle.span, "dpd_idle is shorter than dpd")
                .help("shorten dpd instead");
        }
        if has_accounting || dpd_ms == 0 {
            let why =
                if dpd_ms == 0 { "dpd is disabled" } else { "sessions with RADIUS accounting keep dpd" };
            self.notes.advice(&idle.span, format!("dpd_idle has no effect: {why}")).help("remove it");
            return (dpd_ms, DpdIdle::default());
        }
        if idle.value == 0 {
            let text = format!(
                "connection {name:?} omits the checks of idle peers: a dead one can stay until its rekey"
            );
            self.notes
                .advice(&idle.span, text)
                .help("to check idle peers as often as others, set dpd instead");
        }
        let ms = if idle.value == 0 { u64::MAX } else { idle.value };
        (dpd_ms, DpdIdle { ms, is_for_nat_clients: false })
    }
}
