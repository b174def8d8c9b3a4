//! `pontoon check FILE`: reports all errors in a node.toml, gateway.toml or swanctl.conf. Changes nothing and needs no
//! daemon.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use ipsec::policy::Gateway;
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{rows, variant_name};
use node_config::diagnostic::{Code, Level};
use node_config::{Diagnostic, GatewaySource, Report};
use serde::Serialize;

use super::Context;

#[derive(Debug, Args)]
pub struct CheckArgs {
    /// A node.toml, a gateway.toml, a swanctl.conf or an ipsec.conf
    pub file: PathBuf,
    /// The file type, if it cannot be detected
    #[arg(long, value_enum)]
    pub kind: Option<Kind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// node.toml
    Node,
    /// gateway.toml
    Gateway,
}

/// The size of the port blocks of `snat`, by pool.
type PortsPerClient = BTreeMap<String, u16>;

#[derive(Debug, Serialize)]
pub struct CheckReport {
    pub file: String,
    pub kind: Kind,
    pub errors: usize,
    pub warnings: usize,
    pub diagnostics: Vec<CheckDiagnostic>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports_per_client: PortsPerClient,
}

#[derive(Debug, Serialize)]
pub struct CheckDiagnostic {
    /// Set if the diagnostic is in an included file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    pub level: String,
    pub code: String,
    pub line: usize,
    pub column: usize,
    pub text: String,
    pub help: Option<String>,
}

pub fn execute(args: &CheckArgs, context: &Context) -> Result<Exit, UserError> {
    let (kind, report, ports_per_client) = examine(&args.file, args.kind)?;
    let colour = context.out.colour;
    let pools =
        ports_per_client.iter().map(|(pool, ports)| format!("pool {pool}: {ports} ports per client\n"));
    let text = pools.collect::<String>() + &render_report(&report, colour);
    context.out.document(
        &CheckReport { ports_per_client, ..checked(kind, &report) },
        |_| text.clone(),
        rows,
    )?;
    Ok(if report.has_errors() { Exit::Usage } else { Exit::Done })
}

pub fn examine(path: &Path, kind: Option<Kind>) -> Result<(Kind, Report, PortsPerClient), UserError> {
    let kind = match kind {
        Some(kind) => kind,
        None => guess(path, &node_config::read_text(path)?),
    };
    match kind {
        Kind::Node => examine_node(path).map(|report| (kind, report, BTreeMap::new())),
        Kind::Gateway => GatewaySource::load(path).map(|loaded| {
            (kind, loaded.report, loaded.gateway.as_ref().map(ports_per_client).unwrap_or_default())
        }),
    }
}

/// Reads node.toml, and also the files that a node can start without.
fn examine_node(path: &Path) -> Result<Report, UserError> {
    const KEY: &str = "api_cert";
    let (config, mut report) = super::run::read(path)?;
    if let Some(problem) = config.as_ref().and_then(node_daemon::api_certificate_problem) {
        let is_setting =
            |at: &usize| !report.text[..*at].rsplit('\n').next().is_some_and(|it| it.contains('#'));
        let at = report.text.match_indices(KEY).map(|(at, _)| at).find(is_setting);
        let span = at.map_or(0..0, |at| at..at + KEY.len());
        let found = Diagnostic::error(Code::File, span, problem)
            .help("clients of the API cannot connect with these files");
        report.diagnostics.push(Diagnostic { level: Level::Warning, ..found });
        report.diagnostics.sort_by_key(|it| it.span.start);
    }
    Ok(report)
}

fn ports_per_client(gateway: &Gateway) -> PortsPerClient {
    let sizes = gateway.pools.iter().filter_map(|pool| {
        Some((pool.name.clone(), gateway.snat.block(pool.leasable(true).next()?.first)?.len))
    });
    sizes.collect()
}

/// Detects the file type by keys that only one type has, then by the file name.
fn guess(path: &Path, text: &str) -> Kind {
    const NODE: [&str; 7] =
        ["[outside", "[inside", "[control", "[storage", "[timing", "advertise", "data_dir"];
    const GATEWAY: [&str; 5] = ["[connections", "[pools", "[secrets", "[authorities", "version"];
    let count = |words: &[&str]| {
        text.lines().filter(|line| words.iter().any(|word| line.trim_start().starts_with(word))).count()
    };
    match count(&NODE).cmp(&count(&GATEWAY)) {
        std::cmp::Ordering::Greater => Kind::Node,
        std::cmp::Ordering::Less => Kind::Gateway,
        std::cmp::Ordering::Equal => {
            let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
            if name.contains("node") { Kind::Node } else { Kind::Gateway }
        }
    }
}

pub fn render_report(report: &Report, colour: bool) -> String {
    let end = if report.has_errors() { ". Nothing was changed." } else { "" };
    format!("{}{}: {}{end}\n", report.render(colour), report.name, report.summary())
}

pub fn checked(kind: Kind, report: &Report) -> CheckReport {
    let diagnostics = report
        .diagnostics
        .iter()
        .map(|diagnostic| {
            let (line, column) = report.position(diagnostic);
            let file = report.file(diagnostic);
            CheckDiagnostic {
                file: (file != report.name).then(|| file.to_owned()),
                level: variant_name(&diagnostic.level),
                code: diagnostic.code.name(),
                line,
                column,
                text: diagnostic.text.clone(),
                help: diagnostic.help.clone(),
            }
        })
        .collect();
    CheckReport {
        file: report.name.clone(),
        kind,
        errors: report.errors(),
        warnings: report.warnings(),
        diagnostics,
        ports_per_client: BTreeMap::new(),
    }
}

fn rows(checked: &CheckReport) -> Rows {
    rows!(for it in &checked.diagnostics =>
        level, code, line, column, text, help = it.help.as_deref().unwrap_or_default()
    )
}
