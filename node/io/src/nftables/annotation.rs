//! The user data from which `nft` prints the `typeof` of a set. A set of plain integers has no other valid declaration.
//!
//! The kernel only stores these bytes. Each attribute has one byte for its type and one for its length (libnftnl/udata.h).

const KEY_BYTE_ORDER: u8 = 0;
const VALUE_BYTE_ORDER: u8 = 1;
const KEY_TYPEOF: u8 = 3;
const VALUE_TYPEOF: u8 = 4;
const VALUE_IS_INTERVAL: u8 = 6;
const TYPEOF_KIND: u8 = 0;
const TYPEOF_DATA: u8 = 1;
const PAYLOAD_HEADER: u8 = 0;
const PAYLOAD_FIELD: u8 = 1;

const BIG_ENDIAN: u32 = 2;
const KIND_PAYLOAD: u32 = 7;

/// The numbers that `nft` gives to a header and to one of its fields.
const ESP_SPI: (u32, u32) = (2, 1);
const ETHER_DADDR: (u32, u32) = (17, 1);

/// Encodes `typeof esp spi : ether daddr`.
pub(super) fn spi_to_mac() -> Vec<u8> {
    [
        number(KEY_BYTE_ORDER, BIG_ENDIAN),
        number(VALUE_BYTE_ORDER, BIG_ENDIAN),
        attribute(KEY_TYPEOF, &payload(ESP_SPI)),
        attribute(VALUE_TYPEOF, &payload(ETHER_DADDR)),
    ]
    .concat()
}

/// Encodes the `interval` before the type of a map's values.
pub(super) fn interval_values() -> Vec<u8> {
    [number(KEY_BYTE_ORDER, BIG_ENDIAN), number(VALUE_IS_INTERVAL, 1)].concat()
}

fn payload((header, field): (u32, u32)) -> Vec<u8> {
    let data = [number(PAYLOAD_HEADER, header), number(PAYLOAD_FIELD, field)].concat();
    [number(TYPEOF_KIND, KIND_PAYLOAD), attribute(TYPEOF_DATA, &data)].concat()
}

fn number(kind: u8, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn attribute(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, value.len() as u8][..], value].concat()
}
