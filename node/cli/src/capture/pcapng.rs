//! Encodes the blocks of a pcapng file (draft-ietf-opsawg-pcapng), in little-endian order.
//!
//! ```text
//!   type (4) | total length (4) | fields and options, each padded to 4 octets | total length (4)
//! ```

use node_api::capture::CapturedPacket;

const SECTION_HEADER: u32 = 0x0a0d_0d0a;
const INTERFACE_DESCRIPTION: u32 = 1;
const INTERFACE_STATISTICS: u32 = 5;
const ENHANCED_PACKET: u32 = 6;

const BYTE_ORDER_MAGIC: u32 = 0x1a2b_3c4d;
/// Packets start with an IPv4 or IPv6 header.
const LINKTYPE_RAW: u32 = 101;

const SHB_USERAPPL: u16 = 4;
const IF_NAME: u16 = 2;
const EPB_FLAGS: u16 = 2;
const ISB_IFDROP: u16 = 5;

pub fn section_header(out: &mut Vec<u8>) {
    // Version 1.0, and a section of unspecified length.
    let fields = [BYTE_ORDER_MAGIC, 1, u32::MAX, u32::MAX];
    let application = concat!("pontoon ", env!("CARGO_PKG_VERSION"));
    block(out, SECTION_HEADER, &fields, &[], (SHB_USERAPPL, application.as_bytes()));
}

/// Describes an interface without a snapshot length. Interfaces are numbered from 0 in the order of their blocks.
pub fn interface(out: &mut Vec<u8>, name: &str) {
    block(out, INTERFACE_DESCRIPTION, &[LINKTYPE_RAW, 0], &[], (IF_NAME, name.as_bytes()));
}

pub fn packet(out: &mut Vec<u8>, interface: u32, packet: &CapturedPacket) {
    let len = packet.octets.len() as u32;
    let fields = [interface, (packet.at_us >> 32) as u32, packet.at_us as u32, len, len];
    let direction: u32 = if packet.outbound { 2 } else { 1 };
    block(out, ENHANCED_PACKET, &fields, &packet.octets, (EPB_FLAGS, direction.to_le_bytes().as_slice()));
}

pub fn statistics(out: &mut Vec<u8>, interface: u32, at_us: u64, dropped: u64) {
    let fields = [interface, (at_us >> 32) as u32, at_us as u32];
    block(out, INTERFACE_STATISTICS, &fields, &[], (ISB_IFDROP, dropped.to_le_bytes().as_slice()));
}

/// Appends a block with one option. `out` must consist of whole blocks.
fn block(out: &mut Vec<u8>, kind: u32, fields: &[u32], data: &[u8], (code, value): (u16, &[u8])) {
    let padded = |octets: &[u8]| octets.len().next_multiple_of(4);
    let len = (20 + 4 * fields.len() + padded(data) + padded(value)) as u32;
    out.extend([kind, len].iter().chain(fields).flat_map(|word| word.to_le_bytes()));
    out.extend_from_slice(data);
    out.resize(padded(out), 0);
    out.extend(code.to_le_bytes());
    out.extend((value.len() as u16).to_le_bytes());
    out.extend_from_slice(value);
    // The padding, and the end of the options.
    out.resize(padded(out) + 4, 0);
    out.extend(len.to_le_bytes());
}
