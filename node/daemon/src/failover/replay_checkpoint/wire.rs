//! Replay checkpoints in the datagrams between nodes. All numbers are big-endian.
//!
//! ```text
//!   | SPI (4) | edge (8) | generation (4) |      the generation only in `Kind::Checkpoints`
//! ```

use ipsec::esp::{Checkpoint, Generation};
use ipsec::types::{ChildSpi, EspSeq};
use raft::state::Member;

use crate::cluster::mesh::Kind;

/// The first cluster version whose nodes accept generations.
const GENERATION_VERSION: u32 = 6;

/// The most bytes of checkpoints in a datagram, which fit any path MTU.
const DATAGRAM_LEN_MAX: usize = 1_152;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Bare,
    WithGeneration,
}

impl Format {
    pub const ALL: [Format; 2] = [Format::Bare, Format::WithGeneration];

    pub fn accepted_by(member: &Member) -> Format {
        if member.max_version >= GENERATION_VERSION { Format::WithGeneration } else { Format::Bare }
    }

    pub fn kind(self) -> Kind {
        match self {
            Format::Bare => Kind::BareCheckpoints,
            Format::WithGeneration => Kind::Checkpoints,
        }
    }

    /// Returns the bytes of one checkpoint.
    pub fn checkpoint_len(self) -> usize {
        match self {
            Format::Bare => 12,
            Format::WithGeneration => 16,
        }
    }

    /// Returns the most checkpoints in a datagram.
    pub fn capacity(self) -> usize {
        DATAGRAM_LEN_MAX / self.checkpoint_len()
    }

    pub fn encode(self, checkpoints: &[Checkpoint]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(checkpoints.len() * self.checkpoint_len());
        for Checkpoint { child, generation, edge } in checkpoints {
            bytes.extend_from_slice(&child.0.to_be_bytes());
            bytes.extend_from_slice(&edge.0.to_be_bytes());
            if self == Format::WithGeneration {
                bytes.extend_from_slice(&generation.0.to_be_bytes());
            }
        }
        bytes
    }

    /// Decodes checkpoints, ignoring a truncated one at the end.
    pub fn decode(self, bytes: &[u8]) -> impl Iterator<Item = Checkpoint> {
        bytes.chunks_exact(self.checkpoint_len()).filter_map(|checkpoint| {
            let (child, rest) = checkpoint.split_first_chunk()?;
            let (edge, rest) = rest.split_first_chunk()?;
            Some(Checkpoint {
                child: ChildSpi(u32::from_be_bytes(*child)),
                generation: rest
                    .first_chunk()
                    .map_or(Generation::ANY, |it| Generation(u32::from_be_bytes(*it))),
                edge: EspSeq(u64::from_be_bytes(*edge)),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn golden_marks() {
        for (format, name, generation) in [
            (Format::Bare, "mesh/marks.v1.bin", Generation::ANY),
            (Format::WithGeneration, "mesh/marks.v6.bin", Generation(1_700_000_000)),
        ] {
            let checkpoints = [(0x0700_0001, 1 << 40), (0x0700_0002, 7)].map(|(spi, edge)| Checkpoint {
                child: ChildSpi(spi),
                generation,
                edge: EspSeq(edge),
            });
            let mut old = golden::same(name, &format.encode(&checkpoints));
            old.extend([1, 2, 3]);
            assert_eq!(format.decode(&old).collect::<Vec<_>>(), checkpoints);
        }
    }
}
