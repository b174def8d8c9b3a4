//! Replaces a table as a whole, and reads it back to detect changes. Other programs can change a table without an owner,
//! and the kernel removes the chains of a deleted device from any table.

use std::io::{self, Read};

use nix::sys::socket::{setsockopt, sockopt};

use super::expression::{EXPR_DATA, EXPR_NAME, NAT_TYPE};
use super::{
    CHAIN_NAME, CHAIN_TABLE, Change, DATA_VALUE, ELEM_FLAGS, ELEM_INTERVAL_END, ELEM_KEY, Element,
    HEADER_LEN, LIST_ELEM, LIST_ELEMENTS, LIST_SET, LIST_TABLE, OBJ_DATA, OBJ_NAME, OBJ_TABLE, OBJ_TYPE,
    OBJECT_COUNTER, RULE_CHAIN, RULE_EXPRESSIONS, RULE_TABLE, TABLE_NAME, Table, word,
};
use crate::netlink::dump::DUMP_ATTEMPTS;

pub(super) const DUMP: u16 = libc::NLM_F_DUMP as u16;
pub(super) const ACK: u16 = libc::NLM_F_ACK as u16;

/// Size of struct nlmsghdr.
const NLMSG_HEADER_LEN: usize = 16;

/// Larger than any datagram of a dump.
const DATAGRAM_LEN_MAX: usize = 64 * 1_024;

const COUNTER_BYTES: u16 = 1;
pub(super) const COUNTER_PACKETS: u16 = 2;
const TARGET_NAME: u16 = 1;

/// The value of a named counter. An aggregate of the receive offload counts as one packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    pub packets: u64,
    pub bytes: u64,
}

impl Table {
    /// Connects to the table `name`, which need not exist. Changes nothing.
    pub fn persistent(name: &str) -> io::Result<Table> {
        Table::connect(name, libc::NFPROTO_INET, false)
    }

    /// Replaces the table by one with the given content, in a single transaction: no packet sees a partial table.
    pub fn replace(&mut self, content: &[Change]) -> io::Result<()> {
        // The table is created first because deleting a missing one is an error. Without flags, that keeps an existing one.
        let start = vec![self.new_table(false), self.delete_table(), self.new_table(self.is_owned)];
        self.send_content(start, content, true)
    }

    /// Has the kernel validate a new table with this content, as `nft --check` does. The ruleset stays unchanged, but the
    /// kernel loads the modules that the content needs. No table of this name may exist.
    pub fn validate(&mut self, content: &[Change]) -> io::Result<()> {
        self.send_content(vec![self.new_table(self.is_owned)], content, false)
    }

    fn send_content(
        &mut self,
        mut messages: Vec<Vec<u8>>,
        content: &[Change],
        commits: bool,
    ) -> io::Result<()> {
        messages.extend(content.iter().flat_map(|change| self.write(change)));
        let len: usize = messages.iter().map(Vec::len).sum();
        if 2 * len > self.socket.send_buffer_size()? {
            // Not permitted in a user namespace; `send` then reports a batch that is too large.
            let _ = setsockopt(&self.socket, sockopt::SndBufForce, &len);
        }
        self.send_batch(messages, commits)
    }

    /// Deletes the table with its content.
    pub fn delete(&mut self) -> io::Result<()> {
        self.send(vec![self.delete_table()])
    }

    /// Returns the kernel's description of the table, the named chains and all rules, to compare with an earlier one.
    /// Fails with `NotFound` if the table or a chain is missing.
    pub fn describe(&mut self, chains: &[&str]) -> io::Result<Vec<Vec<u8>>> {
        let table = self.name.clone();
        let mut parts =
            self.query(self.message(libc::NFT_MSG_GETTABLE, ACK, |body| body.text(TABLE_NAME, &table)))?;
        for chain in chains {
            parts.extend(self.query(self.message(libc::NFT_MSG_GETCHAIN, ACK, |body| {
                body.text(CHAIN_TABLE, &table);
                body.text(CHAIN_NAME, chain);
            }))?);
        }
        parts.extend(
            self.query(self.message(libc::NFT_MSG_GETRULE, DUMP, |body| body.text(RULE_TABLE, &table)))?,
        );
        Ok(parts)
    }

    /// Returns the keys of a set in ascending order. Fails with `NotFound` if the table or the set is missing.
    pub fn elements(&mut self, set: &str) -> io::Result<Vec<Element>> {
        let mut elements = self.read_elements(set, read_element)?;
        elements.sort_by(|a, b| a.key.cmp(&b.key).then(b.is_end.cmp(&a.is_end)));
        Ok(elements)
    }

    /// Returns what `read` finds in the attributes of each element of a set.
    pub(super) fn read_elements<T>(&mut self, set: &str, read: fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        let replies = self.query(self.message(libc::NFT_MSG_GETSETELEM, DUMP, |body| {
            body.text(LIST_TABLE, &self.name);
            body.text(LIST_SET, set);
        }))?;
        let lists = replies.iter().flat_map(|reply| attributes(reply, LIST_ELEMENTS));
        Ok(lists.flat_map(|list| attributes(list, LIST_ELEM)).filter_map(read).collect())
    }

    /// Reads a named counter.
    pub fn count(&mut self, counter: &str) -> io::Result<Count> {
        let replies = self.query(self.message(libc::NFT_MSG_GETOBJ, ACK, |body| {
            body.text(OBJ_TABLE, &self.name);
            body.text(OBJ_NAME, counter);
            body.number(OBJ_TYPE, OBJECT_COUNTER);
        }))?;
        let data = replies.iter().flat_map(|reply| attributes(reply, OBJ_DATA)).next().unwrap_or_default();
        let read = |kind| {
            let value = attributes(data, kind).find_map(|value| value.try_into().ok());
            value.map(u64::from_be_bytes).ok_or(io::ErrorKind::InvalidData)
        };
        Ok(Count { packets: read(COUNTER_PACKETS)?, bytes: read(COUNTER_BYTES)? })
    }

    /// Returns the chains of all tables that have a source NAT rule, each as `table T chain C`.
    pub fn source_nat_chains() -> io::Result<Vec<String>> {
        let mut all = Table::connect("", libc::NFPROTO_UNSPEC, false)?;
        let rules = all.query(all.message(libc::NFT_MSG_GETRULE, DUMP, |_| {}))?;
        let translates = |rule: &&Vec<u8>| {
            attributes(rule, RULE_EXPRESSIONS).flat_map(|list| attributes(list, LIST_ELEM)).any(is_source_nat)
        };
        let place =
            |rule: &Vec<u8>| format!("table {} chain {}", text(rule, RULE_TABLE), text(rule, RULE_CHAIN));
        let mut chains: Vec<String> = rules.iter().filter(translates).map(place).collect();
        chains.dedup();
        Ok(chains)
    }

    fn delete_table(&self) -> Vec<u8> {
        self.message(libc::NFT_MSG_DELTABLE, 0, |body| body.text(TABLE_NAME, &self.name))
    }

    /// Sends a request with `DUMP` or `ACK` and returns the attributes of each reply.
    pub(super) fn query(&mut self, request: Vec<u8>) -> io::Result<Vec<Vec<u8>>> {
        self.collect(request, |reply| Some(reply.to_vec()))
    }

    /// Like `query`, and keeps only what `read` finds in the replies. Repeats a dump that a transaction has interrupted.
    pub(super) fn collect<T>(
        &mut self,
        mut request: Vec<u8>,
        mut read: impl FnMut(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut found = Vec::new();
        for _ in 0..DUMP_ATTEMPTS {
            found.clear();
            if self.visit(&mut request, |reply| found.extend(read(reply)))? {
                break;
            }
        }
        Ok(found)
    }

    /// Sends the request once. Returns false if the kernel has marked a reply as inconsistent.
    fn visit(&mut self, request: &mut [u8], mut each: impl FnMut(&[u8])) -> io::Result<bool> {
        self.sequence = self.sequence.wrapping_add(1);
        request[8..12].copy_from_slice(&self.sequence.to_ne_bytes());
        self.socket.send(request)?;
        let mut is_consistent = true;
        let mut datagram = vec![0; DATAGRAM_LEN_MAX];
        loop {
            let len = self.socket.read(&mut datagram)?;
            for reply in messages(&datagram[..len]).filter(|reply| word(reply, 8) == Some(self.sequence)) {
                let kind = libc::c_int::from(u16::from_ne_bytes([reply[4], reply[5]]));
                is_consistent &= u16::from_ne_bytes([reply[6], reply[7]]) & libc::NLM_F_DUMP_INTR as u16 == 0;
                if kind == libc::NLMSG_DONE || kind == libc::NLMSG_ERROR {
                    return match word(reply, NLMSG_HEADER_LEN).unwrap_or(0) as i32 {
                        0 => Ok(is_consistent),
                        error => Err(io::Error::from_raw_os_error(-error)),
                    };
                }
                each(reply.get(HEADER_LEN..).unwrap_or_default());
            }
        }
    }
}

fn is_source_nat(expression: &[u8]) -> bool {
    let data = attributes(expression, EXPR_DATA).next().unwrap_or_default();
    match text(expression, EXPR_NAME).as_str() {
        "masq" => true,
        "nat" => attributes(data, NAT_TYPE).any(|kind| kind == libc::NFT_NAT_SNAT.to_be_bytes()),
        // An extension of iptables-nft.
        "target" => ["MASQUERADE", "SNAT"].contains(&text(data, TARGET_NAME).as_str()),
        _ => false,
    }
}

/// Returns the first attribute of type `wanted` as a string, or an empty one.
pub(super) fn text(parent: &[u8], wanted: u16) -> String {
    let value = attributes(parent, wanted).next().unwrap_or_default();
    String::from_utf8_lossy(value).trim_end_matches('\0').to_owned()
}

pub(super) fn read_element(element: &[u8]) -> Option<Element> {
    let key = attributes(attributes(element, ELEM_KEY).next()?, DATA_VALUE).next()?.to_vec();
    let flags = attributes(element, ELEM_FLAGS).find_map(|flags| flags.try_into().ok());
    let is_end = flags.is_some_and(|flags| u32::from_be_bytes(flags) & ELEM_INTERVAL_END != 0);
    Some(Element { key, value: None, is_end })
}

/// Iterates over the netlink messages in a datagram, each with a complete header.
pub(super) fn messages(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = word(rest, 0)? as usize;
        let message = rest.get(..len).filter(|_| len >= NLMSG_HEADER_LEN)?;
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Iterates over the values of the attributes of type `wanted`.
pub(super) fn attributes(mut rest: &[u8], wanted: u16) -> impl Iterator<Item = &[u8]> {
    let all = std::iter::from_fn(move || {
        let [a, b, c, d] = *rest.first_chunk::<4>()?;
        let len = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..len)?;
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([c, d]) & libc::NLA_TYPE_MASK as u16, value))
    });
    all.filter(move |(kind, _)| *kind == wanted).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::Expression;

    #[test]
    fn commit_succeeds_after_many_errors() {
        crate::tests::in_namespace("commit_succeeds_after_many_errors", || {
            let mut table = Table::persistent("test").unwrap();
            table.replace(&[Change::Target { name: "present" }]).unwrap();
            let error = table.commit(&vec![Change::Flush { chain: "absent" }; 2_000]).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::ENOENT));
            table.commit(&[Change::Flush { chain: "present" }]).unwrap();
        });
    }

    #[test]
    fn dump_is_repeated_after_a_transaction() {
        crate::tests::in_namespace("dump_is_repeated_after_a_transaction", || {
            const RULES: usize = 3_000;
            let [mut reader, mut writer] = ["test"; 2].map(|name| Table::persistent(name).unwrap());
            let rule = |chain| Change::Rule { chain, expressions: vec![Expression::Accept] };
            let chains = ["removed", "kept"].map(|name| Change::Target { name });
            writer.replace(&chains).unwrap();
            writer.commit(&[vec![rule("removed")], vec![rule("kept"); RULES]].concat()).unwrap();
            // The kernel continues a dump by position, so this removal makes it skip a rule.
            let mut removal = Some(Change::Flush { chain: "removed" });
            let found = reader.collect(reader.message(libc::NFT_MSG_GETRULE, DUMP, |_| {}), |reply| {
                writer.commit(removal.take().as_slice()).unwrap();
                (text(reply, RULE_CHAIN) == "kept").then_some(())
            });
            assert_eq!(found.unwrap().len(), RULES);
        });
    }
}
