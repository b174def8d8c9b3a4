//! `pontoon connections`: lists each connection as up, down or idle.

use node_api::connections::{ConnectionError, Connections};
use node_api::error::{Exit, UserError};
use node_api::output::{Rows, or_dash};
use node_api::{rows, table, variant_name};
use node_config::units::grouped;
use node_control::call;

use super::{Context, time};

/// The missing children and pairs of networks that a warning names.
const LEFT_OUT_NAMED_MAX: usize = 16;

pub fn execute(context: &Context) -> Result<Exit, UserError> {
    let document = context.call(call::Connections)?;
    for missing in &document.unanswered {
        context.out.warn(&format!("warning: the errors on {} are missing: {}", missing.node, missing.why));
    }
    if context.call(call::Status).is_ok_and(|status| !status.quorum.has_quorum) {
        context
            .out
            .warn("warning: this node has no quorum, so it serves none of these tunnels; see pontoon status");
    }
    for it in document.connections.iter().filter(|it| !it.left_out.is_empty()) {
        let missing = node_api::text::abridged(&it.left_out, LEFT_OUT_NAMED_MAX, ", ");
        context.out.warn(&format!(
            "warning: the IKE SA of {} has no room for more child SAs, and lacks {missing}",
            it.name
        ));
    }
    context.finish(&document, text, rows)
}

fn text(document: &Connections) -> String {
    if document.connections.is_empty() {
        return "no connection is configured\n".to_owned();
    }
    let describe = |error: &ConnectionError| format!("{}  {}", time::local(&error.at), error.why);
    let rows = table!(for it in &document.connections =>
        "connection" = it.name,
        "state" = variant_name(&it.state),
        "since" = format!("{}{}", time::local(&it.since), if it.since_exact { "" } else { " or earlier" }),
        "ike sas>" = grouped(it.ike_sas),
        "child sas>" = grouped(it.child_sas),
        "last error" = or_dash(&it.last_error.as_ref().map(describe)),
    );
    let mapped = document.connections.iter().flat_map(|it| it.mappings.iter().map(move |entry| (it, entry)));
    if mapped.clone().next().is_none() {
        return rows.table();
    }
    let mappings = table!(for (it, entry) in mapped =>
        "connection" = it.name,
        "child" = entry.child,
        "network" = entry.side,
        "negotiated" = entry.negotiated,
        "on our side" = entry.mapped,
    );
    format!("{}\n{}", rows.table(), mappings.table())
}

fn rows(document: &Connections) -> Rows {
    rows!(for it in &document.connections =>
        name, state, since, since_exact, ike_sas, child_sas,
        last_error_at = it.last_error.as_ref().map(|error| &error.at),
        last_error = it.last_error.as_ref().map(|error| &error.why),
    )
}
