//! Executes the commands of one section of `docs/operate/disasters.md` on a test cluster, so that the page cannot go out of date.
//!
//! Each line of a `sh` block ends with a comment that names its machines. The testbed stands in for systemd, and the
//! page's paths are mapped to the cluster's directory.

use std::collections::VecDeque;

use testbed_support::root;

use crate::prelude::*;

/// The commands of a section that have not run yet.
pub struct Runbook {
    lines: VecDeque<String>,
    token: String,
}

impl Runbook {
    pub fn section(heading: &str) -> Result<Runbook> {
        let page = std::fs::read_to_string(root().join("docs/operate/disasters.md"))
            .context("docs/operate/disasters.md")?;
        let mut sections = page.split("\n## ");
        let text = sections
            .find(|it| it.lines().next() == Some(heading))
            .context(format!("no section {heading}"))?;
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        Ok(Runbook { lines: blocks.flat_map(str::lines).map(str::to_owned).collect(), token: String::new() })
    }

    /// Takes the next line, which must contain `expected`, for a caller that runs it itself.
    pub fn take(&mut self, expected: &str) -> Result<(Vec<Edge>, Vec<String>)> {
        let line = self.lines.pop_front().context(format!("the section ends before `{expected}`"))?;
        ensure!(line.contains(expected), "the next command is `{line}`, not `{expected}`");
        let (command, comment) = line.split_once('#').context(format!("`{line}` names no machine"))?;
        let names = comment.split([' ', ',', ':', ';']).filter(|word| word.starts_with("edge-"));
        let edges: Vec<Edge> = names.map(Edge::named).collect::<Result<_>>()?;
        ensure!(!edges.is_empty(), "`{line}` names no machine");
        Ok((edges, command.split_whitespace().map(str::to_owned).collect()))
    }

    /// Runs the next line, which must contain `expected` and succeed. Returns its output on the last machine.
    pub fn run(&mut self, cluster: &mut Cluster, expected: &str) -> Result<String> {
        let (edges, words) = self.take(expected)?;
        let mut output = String::new();
        for edge in edges {
            output = self.execute(cluster, edge, &words).context(format!("{} on {edge}", words.join(" ")))?;
        }
        Ok(output)
    }

    /// Runs all remaining lines.
    pub fn finish(mut self, cluster: &mut Cluster) -> Result {
        while !self.lines.is_empty() {
            self.run(cluster, "")?;
        }
        Ok(())
    }

    fn execute(&mut self, cluster: &mut Cluster, edge: Edge, words: &[String]) -> Result<String> {
        let local = |word: &String| match word.rsplit_once('/') {
            Some((_, name)) => cluster.path(name).display().to_string(),
            None if word == "TOKEN" => self.token.clone(),
            None => word.clone(),
        };
        let arguments: Vec<String> = words.iter().skip(1).map(local).collect();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["pontoon", "token", "create", ..] => {
                self.token = cluster.node(edge).cli_ok(&arguments)?.trim().into()
            }
            ["pontoon", "join", ..] => {
                cluster.node(edge).cli_ok(&arguments)?;
                cluster.mark_present(edge);
            }
            ["pontoon", ..] => return cluster.node(edge).cli_ok(&arguments),
            ["systemctl", "stop", "pontoon"] if cluster.node(edge).pid().is_some() => cluster.stop(edge)?,
            ["systemctl", "stop", "pontoon"] => {}
            ["systemctl", "start", "pontoon"] => cluster.start_daemon(edge)?,
            ["mv", "/var/lib/pontoon", "/var/lib/pontoon.old"] => {
                let data = cluster.node(edge).data_dir();
                std::fs::rename(&data, data.with_extension("old")).context(data.display())?;
            }
            ["mv", "/var/lib/pontoon/quarantine", "/var/lib/pontoon/salvage"] => {
                let data = cluster.node(edge).data_dir();
                std::fs::rename(data.join("quarantine"), data.join("salvage")).context(data.display())?;
            }
            _ => return Err("the testbed does not know this command".into()),
        }
        Ok(String::new())
    }
}
