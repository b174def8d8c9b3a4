//! `pontoon sas`: lists the IKE SAs of the whole cluster, one per line, or in full detail with `--long`.

use clap::Args;
use node_api::error::{Exit, UserError};
use node_api::output::{Format, Rows, agreeing, cell, json, or_dash};
use node_api::{ChildSa, Encap, IkeSa, Sas, Side, rows, table, variant_name};
use node_config::units::{format_bytes, format_duration, grouped};
use node_control::Client;

use super::Context;

#[derive(Debug, Args)]
pub struct SasArgs {
    /// Show all details of each SA
    #[arg(long)]
    pub long: bool,
    /// Show only SAs of peers whose identity contains this text, in any letter case
    #[arg(long, value_name = "ID")]
    pub peer: Option<String>,
}

pub fn execute(args: SasArgs, context: &Context) -> Result<Exit, UserError> {
    let mut listing = Listing::new(context.out.format, args.long);
    Client::sas(
        || context.client(),
        args.peer,
        context.timeout(),
        |page| context.out.print(&listing.add(page)?),
    )?;
    context.out.print(&listing.finish()?)?;
    Ok(Exit::Done)
}

/// Renders the pages as they arrive, as whole lines. Together they equal the rendering of one document, except that a
/// table's columns are aligned within blocks of at least `ALIGNED_ROWS` rows.
struct Listing {
    format: Format,
    long: bool,
    started: bool,
    /// The SAs that cannot be rendered yet: a block of the table, whose column widths depend on every row, and
    /// the last one for JSON, where a comma may follow.
    held: Vec<IkeSa>,
}

/// Bounds the memory of a table, which takes about 4 KB for each row.
const ALIGNED_ROWS: usize = 10_000;

/// The end of a JSON document that has SAs.
const JSON_END: &str = "\n  ]\n}";

impl Listing {
    fn new(format: Format, long: bool) -> Listing {
        Listing { format, long, started: false, held: Vec::new() }
    }

    fn add(&mut self, page: Sas) -> Result<String, UserError> {
        self.held.extend(page.sas);
        let ready = match self.format {
            Format::Table if !self.long && self.held.len() < ALIGNED_ROWS => 0,
            Format::Json => self.held.len().saturating_sub(1),
            Format::Table | Format::Tsv => self.held.len(),
        };
        if ready == 0 {
            return Ok(String::new());
        }
        let text = self.render(ready)?;
        Ok(match text.strip_suffix(JSON_END).filter(|_| self.format == Format::Json) {
            Some(sas) => format!("{sas},\n"),
            None => text,
        })
    }

    fn finish(mut self) -> Result<String, UserError> {
        if self.started && self.held.is_empty() { Ok(String::new()) } else { self.render(self.held.len()) }
    }

    /// Renders the first `count` held SAs as a document, without its header if that was already printed.
    fn render(&mut self, count: usize) -> Result<String, UserError> {
        let sas = Sas { sas: self.held.drain(..count).collect() };
        let started = std::mem::replace(&mut self.started, true);
        let (text, end_of_header) = match self.format {
            Format::Table if !self.long => (short(&sas), "\n"),
            Format::Table => return Ok(format!("{}{}", if started { "\n" } else { "" }, long(&sas))),
            Format::Json => (json(&sas)?, "[\n"),
            Format::Tsv => (rows(&sas).tsv(), "\n"),
        };
        Ok(match text.split_once(end_of_header).filter(|_| started) {
            Some((_, body)) => body.to_owned(),
            None => text,
        })
    }
}

pub fn short(sas: &Sas) -> String {
    if sas.sas.is_empty() {
        return "no SA\n".to_owned();
    }
    let total = |sa: &IkeSa, bytes: fn(&ChildSa) -> u64| format_bytes(sa.children.iter().map(bytes).sum());
    let table = table!(for sa in &sas.sas =>
        "ike" = sa.spi_i,
        "peer" = sa.peer_id,
        "connection" = sa.connection,
        "address" = sa.peer_address,
        "inner" = cell(&sa.inner_addresses),
        "owner" = or_dash(&sa.owner),
        "state" = variant_name(&sa.state),
        "age>" = format_duration(sa.age_s),
        "rekey>" = rekey(sa.rekey_in_s),
        "children>" = sa.children.len(),
        "in / out>" = format!("{} / {}", total(sa, |it| it.bytes_in), total(sa, |it| it.bytes_out)),
    );
    table.table()
}

pub fn long(sas: &Sas) -> String {
    if sas.sas.is_empty() {
        return "no SA\n".to_owned();
    }
    sas.sas.iter().map(block).collect::<Vec<_>>().join("\n")
}

fn block(sa: &IkeSa) -> String {
    let IkeSa { connection, segment, epoch, spi_i, spi_r, message_ids, .. } = sa;
    let (state, owner) = (variant_name(&sa.state), sa.owner.as_deref().unwrap_or("no node"));
    let (initiator, responder) = match sa.initiator {
        Side::Us => (" (us)", ""),
        Side::Peer => ("", " (us)"),
    };
    let mut text = format!("{connection}: {state}, segment {segment} on {owner} (epoch {epoch})\n");
    text += &format!("  peer    {} @ {}\n", sa.peer_id, sa.peer_address);
    text += &format!("  spis    {spi_i} initiator{initiator}, {spi_r} responder{responder}\n");
    text += &format!("  suite   {}\n", sa.suite);
    text += &format!("  age     {}, rekey {}\n", format_duration(sa.age_s), rekey(sa.rekey_in_s));
    text += &format!("  next message ids: ours {}, theirs {}\n", message_ids.ours, message_ids.theirs);
    if !sa.inner_addresses.is_empty() {
        let addresses: Vec<String> = sa.inner_addresses.iter().map(ToString::to_string).collect();
        text.push_str(&format!("  inner   {}\n", addresses.join(", ")));
    }
    sa.children.iter().for_each(|child| text.push_str(&child_block(child)));
    text
}

fn child_block(child: &ChildSa) -> String {
    let encap = match child.encap {
        Encap::Udp => "tunnel in UDP",
        Encap::Esp => "tunnel in ESP",
    };
    let dropped: Vec<String> = child
        .drops
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(reason, count)| format!("{} {reason}", grouped(*count)))
        .collect();
    // Most reasons are not counted for each child, so an empty list does not mean that nothing was dropped.
    let dropped =
        if dropped.is_empty() { String::new() } else { format!("; dropped: {}", dropped.join(", ")) };
    let mut text =
        format!("  {}: child, {}, {}, {encap}\n", child.name, variant_name(&child.state), child.suite);
    let traffic = |spi, bytes, packets| {
        format!("{spi}  {}, {}", format_bytes(bytes), agreeing(grouped(packets), "packet", "packets"))
    };
    let inbound = traffic(child.spi_in, child.bytes_in, child.packets_in);
    let outbound = traffic(child.spi_out, child.bytes_out, child.packets_out);
    let (next, reserved) = (grouped(child.next_number), grouped(child.reserved));
    text += &format!("    in   {inbound}{dropped}\n");
    text += &format!("    out  {outbound}; next number {next} of {reserved} reserved\n");
    text.push_str(&format!("    {}  <->  {}\n", child.local_ts.join(" "), child.remote_ts.join(" ")));
    if !child.local_map.is_empty() {
        text +=
            &format!("    {}  <->  {}  on our side\n", child.local_map.join(" "), child.remote_map.join(" "));
    }
    text
}

fn rekey(seconds: Option<i64>) -> String {
    match seconds.map(u64::try_from) {
        None => "never".to_owned(),
        Some(Ok(seconds)) => format!("in {}", format_duration(seconds)),
        Some(Err(_)) => "due".to_owned(),
    }
}

/// Returns one row per Child SA. An IKE SA without any gets one row with dashes.
fn rows(sas: &Sas) -> Rows {
    let lines =
        sas.sas.iter().flat_map(|sa| (0..sa.children.len().max(1)).map(move |at| (sa, sa.children.get(at))));
    rows!(for sa, child in lines =>
        spi_i = sa.spi_i.to_string(), spi_r = sa.spi_r.to_string(), connection, peer_id, peer_address,
        segment, owner, epoch, state, suite, age_s,
        child = child.map(|it| &it.name),
        spi_in = child.map(|it| it.spi_in.to_string()),
        spi_out = child.map(|it| it.spi_out.to_string()),
        child_suite = child.map(|it| &it.suite),
        child_state = child.map(|it| it.state),
        packets_in = child.map(|it| it.packets_in),
        packets_out = child.map(|it| it.packets_out),
        bytes_in = child.map(|it| it.bytes_in),
        bytes_out = child.map(|it| it.bytes_out),
        next_number = child.map(|it| it.next_number),
        reserved = child.map(|it| it.reserved),
        initiator,
    )
}

#[cfg(test)]
mod tests {
    use node_api::output::Output;

    use super::*;
    use crate::documents::sa;

    #[test]
    fn tsv_has_a_row_for_an_ike_sa_without_children() {
        let tsv =
            rows(&Sas { sas: vec![sa(), IkeSa { children: Vec::new(), ..sa() }] }).tsv().replace('\t', " ");
        let ike = "4c1f09aa31c7b5e2 1f4c0a9be2d35511 staff anna@example.org 198.51.100.7:4500 31 edge-1 15 \
                   established aes256gcm16-prfsha256-x25519 7860";
        let child = "net 1f8801d3 c0de77a1 aes256gcm16-esn established 1204332 11930007 1200000000 \
                     14800000000 11930008 12582912";
        assert!(tsv.ends_with(&format!("\n{ike} {child} peer\n{ike} {}peer\n", "- ".repeat(11))), "{tsv}");
    }

    #[test]
    fn long_table_is_printed_in_blocks_under_one_header() {
        let mut listing = Listing::new(Format::Table, false);
        let mut add = |count| listing.add(Sas { sas: vec![sa(); count] }).unwrap().lines().count();
        assert_eq!([ALIGNED_ROWS - 1, 1, 2].map(&mut add), [0, 1 + ALIGNED_ROWS, 0]);
        assert_eq!(listing.finish().unwrap().lines().count(), 2);
    }

    #[test]
    fn pages_render_like_one_document() {
        let sas = |count: usize| Sas { sas: vec![sa(); count] };
        for (format, is_long) in
            [(Format::Table, false), (Format::Table, true), (Format::Json, false), (Format::Tsv, false)]
        {
            for pages in [&[0][..], &[0, 0], &[1], &[0, 2, 0, 1, 3, 0]] {
                let mut listing = Listing::new(format, is_long);
                let parts: Vec<String> =
                    pages.iter().map(|&count| listing.add(sas(count)).unwrap()).collect();
                assert!(parts.iter().all(|part| part.is_empty() || part.ends_with('\n')));
                let human = if is_long { long } else { short };
                let whole = Output::new(format, false).render(&sas(pages.iter().sum()), human, rows).unwrap();
                assert_eq!(parts.concat() + &listing.finish().unwrap(), whole, "{format:?}, {pages:?}");
            }
        }
    }
}
