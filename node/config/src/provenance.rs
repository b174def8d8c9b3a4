//! Records in each revision which certificates the gateway has had, in which order, and how they came. That outlasts the history.
//!
//! A chain is *installed* if `config certificate` or `config edit` has set it, or one that it renews. The
//! administrator's usual file may then lack it.

use crypto::Secret;
use crypto::certificate::Certificate;
use crypto::hash::sha256;
use ipsec::policy::Dialect;

use crate::GatewaySource;
use crate::model::Table;
use crate::renewal::{credential_files, is_renewal};
use crate::source::PROVENANCE_MARKER;

/// The most chains in the record. The oldest give way.
const CHAINS_MAX: usize = 1_024;

type Fingerprint = [u8; 8];

/// The gateway's chains, in the order in which they first came into force.
#[derive(Debug, Default)]
pub(crate) struct Provenance(Vec<Entry>);

#[derive(Clone, Copy, Debug)]
struct Entry {
    leaf: Fingerprint,
    chain: Fingerprint,
    is_installed: bool,
}

impl Provenance {
    /// `history` begins with the revision in force, and goes back.
    pub fn of(history: &[GatewaySource]) -> Provenance {
        if let Some(current) = history.first().filter(|it| it.dialect() >= Dialect::V6) {
            return Provenance::stored_in(current);
        }
        // An earlier release has recorded nothing, so a command may have installed each chain.
        let (mut found, mut before) = (Provenance::default(), Vec::<Vec<Certificate>>::new());
        for same_files in history.chunk_by(|a, b| a.files == b.files).rev() {
            let chains = same_files[0].chains();
            for chain in chains.iter().filter(|it| !before.contains(it)) {
                // The oldest stored revision may have the renewal, and a later one the outdated file.
                let entry = Entry::of(chain, true);
                if before.iter().all(|it| it[0].valid.0 < chain[0].valid.0) {
                    found.0.retain(|it| it.chain != entry.chain);
                }
                found.add(entry);
            }
            before = chains;
        }
        found
    }

    /// Returns whether the record begins with the first file of the cluster.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.first().is_none_or(|it| !it.is_installed)
    }

    /// Returns whether the gateway had `old` before `new`, or `None` if it has never had that certificate.
    pub(crate) fn is_earlier(&self, old: &[Certificate], new: &[Certificate]) -> Option<bool> {
        let position = |chain: &[Certificate]| {
            let wanted = Entry::of(chain, false);
            let exact = self.0.iter().position(|it| it.chain == wanted.chain);
            // A further chain for a certificate in force is new, but does not make a replaced certificate new.
            exact.or_else(|| self.0.iter().position(|it| it.leaf == wanted.leaf).filter(|_| old[0] != new[0]))
        };
        Some(position(old)? < position(new).unwrap_or(usize::MAX))
    }

    pub(crate) fn is_installed(&self, chain: &[Certificate]) -> bool {
        let wanted = Entry::of(chain, true).chain;
        self.0.iter().any(|it| it.is_installed && it.chain == wanted)
    }

    fn add(&mut self, entry: Entry) {
        match self.0.iter_mut().find(|it| it.chain == entry.chain) {
            Some(known) => known.is_installed |= entry.is_installed,
            None => self.0.push(entry),
        }
    }

    fn stored_in(source: &GatewaySource) -> Provenance {
        let bytes = source.files.get(PROVENANCE_MARKER).map_or(&[][..], Secret::as_bytes);
        Provenance(bytes.as_chunks().0.iter().map(Entry::decode).collect())
    }

    fn store_in(&self, source: &mut GatewaySource) {
        source.files.remove(PROVENANCE_MARKER);
        if !self.0.is_empty() && source.dialect() >= Dialect::V6 {
            let newest = &self.0[self.0.len().saturating_sub(CHAINS_MAX)..];
            let bytes = Vec::from_iter(newest.iter().flat_map(Entry::encode));
            source.files.insert(PROVENANCE_MARKER.to_owned(), Secret::from(bytes));
        }
    }
}

impl Entry {
    fn of(chain: &[Certificate], is_installed: bool) -> Entry {
        let fingerprint = |all: &[Certificate]| {
            sha256(&Vec::from_iter(all.iter().map(Certificate::as_der))).as_chunks().0[0]
        };
        Entry { leaf: fingerprint(&chain[..1]), chain: fingerprint(chain), is_installed }
    }

    fn encode(&self) -> Vec<u8> {
        [&self.leaf[..], &self.chain, &[u8::from(self.is_installed)]].concat()
    }

    fn decode(bytes: &[u8; 17]) -> Entry {
        let (fingerprints, flag) = bytes.as_chunks();
        Entry { leaf: fingerprints[0], chain: fingerprints[1], is_installed: flag == [1] }
    }
}

impl GatewaySource {
    /// Continues the record of `history`, which is as for `Provenance::of`. A change that `installs` has bypassed the file.
    pub fn note_provenance(&mut self, history: &[GatewaySource], installs: bool) {
        let mut record = Provenance::of(history);
        let is_unknown = |own: &Entry| record.0.iter().all(|it| it.chain != own.chain);
        let outdated = Vec::from_iter(Provenance::stored_in(self).0.into_iter().filter(is_unknown));
        record.0.splice(..0, outdated);
        let before = history.first().map(GatewaySource::chains).unwrap_or_default();
        for chain in self.chains() {
            let renews = |old: &Vec<Certificate>| record.is_installed(old) && is_renewal(&old[0], &chain[0]);
            let is_installed = !before.contains(&chain) && (installs || before.iter().any(renews));
            record.add(Entry::of(&chain, is_installed));
        }
        record.store_in(self);
    }

    /// Notes a chain that has given way, so that it counts as the oldest if the cluster has never had it.
    pub(crate) fn note_outdated(&mut self, chain: &[Certificate]) {
        let mut own = Provenance::stored_in(self);
        own.add(Entry::of(chain, true));
        own.store_in(self);
    }

    /// Returns the certificates of each `local.cert`. None is empty.
    fn chains(&self) -> Vec<Vec<Certificate>> {
        let (model, _) = Table::parse(&self.toml);
        let files = credential_files(&model).into_keys().filter_map(|[chain, _]| self.files.get(chain));
        files.filter_map(chain_of).collect()
    }
}

/// Returns the certificates of a PEM file, if it has any.
pub(crate) fn chain_of(file: &Secret) -> Option<Vec<Certificate>> {
    Certificate::from_pem(file.as_bytes()).ok().filter(|it| !it.is_empty())
}
