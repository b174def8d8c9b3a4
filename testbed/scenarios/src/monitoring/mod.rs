//! What an operator sees: logs, events, metrics, alerts and the dashboard.

pub(crate) mod alerts;
pub(crate) mod blocked_log;
pub(crate) mod dashboard;
pub(crate) mod events_and_log;
pub(crate) mod http_limits;
pub(crate) mod quiet_log;
