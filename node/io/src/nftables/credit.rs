//! Set elements that let a number of packets pass: a counter, followed by a token bucket that gains only one token a day.

use std::io;

use super::expression::decode::{first, number};
use super::expression::{EXPR_DATA, EXPR_NAME};
use super::persistent::{COUNTER_PACKETS, attributes, read_element, text};
use super::{
    Body, Change, DATA_VALUE, ELEM_KEY, Element, LIST_ELEM, LIST_ELEMENTS, LIST_SET, LIST_TABLE,
    NLM_F_CREATE, Table,
};

const SECONDS_PER_TOKEN: u64 = 24 * 3_600;

/// The state of one key since its last grant, in packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    pub granted: u32,
    /// Includes the packets that found no credit left.
    pub charged: u64,
}

impl Credit {
    /// The largest grant. The kernel keeps the tokens as nanoseconds, in 63 bits.
    pub const MAX: u32 = 100_000;

    pub fn left(self) -> u32 {
        self.granted.saturating_sub(self.charged.try_into().unwrap_or(u32::MAX))
    }

    pub fn is_overdrawn(self) -> bool {
        self.charged > self.granted.into()
    }
}

impl Table {
    /// Returns the keys of a set that have a credit, each with that.
    pub fn credits(&mut self, set: &str) -> io::Result<Vec<(Vec<u8>, Credit)>> {
        self.read_elements(set, |element| Some((read_element(element)?.key, read(element)?)))
    }

    /// Returns the messages of a `Change::Grant`. The key is first added, because removing a missing one is an error.
    pub(super) fn grant(&self, set: &'static str, key: &[u8], packets: u32) -> Vec<Vec<u8>> {
        let add = self.message(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE, |body| {
            body.text(LIST_TABLE, &self.name);
            body.text(LIST_SET, set);
            body.nested(LIST_ELEMENTS, |list| {
                list.nested(LIST_ELEM, |element| {
                    element.nested(ELEM_KEY, |data| data.octets(DATA_VALUE, key));
                    element.nested(ELEM_EXPRESSIONS, |list| write(list, packets));
                });
            });
        });
        let remove = self.write(&Change::Take { set, elements: vec![Element::key(key)] });
        [vec![add.clone()], remove, vec![add]].concat()
    }
}

/// Writes the expressions of an element. They match a packet that finds no credit.
pub(super) fn write(list: &mut Body, packets: u32) {
    list.nested(LIST_ELEM, |counter| {
        counter.text(EXPR_NAME, "counter");
        counter.nested(EXPR_DATA, |_| {});
    });
    // The kernel would replace a burst of 0 with its default.
    if packets > 0 {
        list.nested(LIST_ELEM, |limit| {
            limit.text(EXPR_NAME, "limit");
            limit.nested(EXPR_DATA, |data| {
                data.octets(LIMIT_RATE, &1_u64.to_be_bytes());
                data.octets(LIMIT_UNIT, &SECONDS_PER_TOKEN.to_be_bytes());
                data.number(LIMIT_BURST, packets);
                data.number(LIMIT_FLAGS, libc::NFT_LIMIT_F_INV as u32);
            });
        });
    }
}

fn read(element: &[u8]) -> Option<Credit> {
    // The kernel reports a single expression without a list.
    let all = || {
        attributes(first(element, ELEM_EXPRESSIONS), LIST_ELEM).chain(attributes(element, ELEM_EXPRESSION))
    };
    let data = |name: &str| all().find(|it| text(it, EXPR_NAME) == name).map(|it| first(it, EXPR_DATA));
    Some(Credit {
        granted: data("limit").and_then(|limit| number(limit, LIMIT_BURST)).unwrap_or(0) as u32,
        charged: u64::from_be_bytes(first(data("counter")?, COUNTER_PACKETS).try_into().ok()?),
    })
}

// Constants from linux/netfilter/nf_tables.h that the libc crate lacks.
const ELEM_EXPRESSION: u16 = 7;
const ELEM_EXPRESSIONS: u16 = 11;
const LIMIT_RATE: u16 = 1;
const LIMIT_UNIT: u16 = 2;
const LIMIT_BURST: u16 = 3;
const LIMIT_FLAGS: u16 = 5;
