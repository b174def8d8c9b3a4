//! Writes the batches of a capture to its files, and keeps the totals of each node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use node_api::capture::{CaptureSummary, Captured, NodeCapture};
use node_api::error::UserError;

use super::files::{KeyDirectory, RecordFile};
use super::pcapng;

#[derive(Debug)]
pub struct Recording {
    file: RecordFile,
    keys: Option<KeyDirectory>,
    /// Packets beyond this number are not written.
    limit: u64,
    /// The position of a node is the number of its pcapng interface.
    nodes: Vec<NodeCapture>,
    /// The number of each node's last batch.
    pub received: BTreeMap<String, u64>,
    unattributed: u64,
    identities: BTreeSet<String>,
    unsupported: BTreeSet<String>,
}

impl Recording {
    pub fn create(path: &Path, with_keys: bool, limit: Option<u64>) -> Result<Recording, UserError> {
        let mut file = RecordFile::create(path)?;
        let mut header = Vec::new();
        pcapng::section_header(&mut header);
        match file.append(&header).and_then(|()| with_keys.then(|| KeyDirectory::create(path)).transpose()) {
            Ok(keys) => Ok(Recording {
                file,
                keys,
                limit: limit.unwrap_or(u64::MAX),
                nodes: Vec::new(),
                received: BTreeMap::new(),
                unattributed: 0,
                identities: BTreeSet::new(),
                unsupported: BTreeSet::new(),
            }),
            Err(error) => {
                file.discard();
                Err(error)
            }
        }
    }

    /// Removes the files of a capture that could not start.
    pub fn discard(self) {
        self.file.discard();
        self.keys.into_iter().for_each(KeyDirectory::discard);
    }

    pub fn is_full(&self) -> bool {
        self.packets() >= self.limit
    }

    /// Writes the reply to a poll. Returns a warning for each node that is interrupted for the first time.
    pub fn add(&mut self, captured: Captured) -> Result<Vec<String>, UserError> {
        let (mut blocks, mut packets, mut interruptions) = (Vec::new(), Vec::new(), Vec::new());
        for missing in captured.unanswered {
            interruptions.push((self.interface(&missing.node, &mut blocks), missing.why));
        }
        for (node, batch) in captured.batches {
            let interface = self.interface(&node, &mut blocks);
            if self.received.insert(node, batch.number).is_some() && batch.first {
                interruptions.push((interface, "its capture had to start again".to_owned()));
            }
            self.nodes[interface].dropped += batch.dropped;
            self.unattributed += batch.unattributed;
            self.identities.extend(batch.identities);
            packets.extend(batch.packets.into_iter().map(|packet| (interface, packet)));
            for row in batch.keys {
                self.unsupported.extend(row.unsupported.clone());
                if let Some(keys) = &mut self.keys {
                    keys.add(row)?;
                }
            }
        }
        packets.sort_by_key(|(_, packet)| packet.at_us);
        packets.truncate(usize::try_from(self.limit - self.packets()).unwrap_or(usize::MAX));
        for (interface, packet) in &packets {
            pcapng::packet(&mut blocks, *interface as u32, packet);
            self.nodes[*interface].packets += 1;
        }
        self.file.append(&blocks)?;

        let mut warnings = Vec::new();
        for (interface, why) in interruptions {
            let node = &mut self.nodes[interface];
            if node.interrupted.is_none() {
                warnings.push(format!("packets of {} may be missing: {why}", node.node));
                node.interrupted = Some(why);
            }
        }
        Ok(warnings)
    }

    /// Records that the nodes could not be asked for their last packets.
    pub fn abandon(&mut self, why: &str) {
        for node in &mut self.nodes {
            node.interrupted.get_or_insert_with(|| why.to_owned());
        }
    }

    /// Appends the drop counts, and returns the totals.
    pub fn finish(mut self, peer: &str, path: &Path) -> Result<CaptureSummary, UserError> {
        let now_us = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
        let mut blocks = Vec::new();
        for (interface, node) in self.nodes.iter().enumerate() {
            pcapng::statistics(&mut blocks, interface as u32, now_us, node.dropped);
        }
        self.file.append(&blocks)?;
        Ok(CaptureSummary {
            peer: peer.to_owned(),
            file: path.display().to_string(),
            packets: self.packets(),
            dropped: self.nodes.iter().map(|node| node.dropped).sum(),
            unattributed: self.unattributed,
            identities: self.identities.into_iter().collect(),
            nodes: self.nodes,
            keys_directory: self.keys.map(|keys| keys.path.display().to_string()),
            unsupported: self.unsupported.into_iter().collect(),
        })
    }

    fn packets(&self) -> u64 {
        self.nodes.iter().map(|node| node.packets).sum()
    }

    /// Returns the interface of a node. A new one is described in `blocks`.
    fn interface(&mut self, node: &str, blocks: &mut Vec<u8>) -> usize {
        if let Some(known) = self.nodes.iter().position(|known| known.node == node) {
            return known;
        }
        pcapng::interface(blocks, node);
        self.nodes.push(NodeCapture { node: node.to_owned(), ..NodeCapture::default() });
        self.nodes.len() - 1
    }
}
