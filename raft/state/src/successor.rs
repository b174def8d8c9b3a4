//! The first state of a cluster that one survivor founds in place of a cluster without a majority (`docs/operate/disasters.md`).

use super::State;
use super::command::CreateCluster;
use super::outcome::Refusal;

impl State {
    /// Returns the state of the cluster `create` at log index `index`, which begins the era `era`.
    ///
    /// The SAs, leases, users and configurations are kept. All SAs are stale, because the old cluster may have used them
    /// beyond this state and may still do so. The new cluster has its founder's version, which excludes the releases
    /// that ignore stale SAs. Other members, all tokens and the cookie secret are dropped.
    pub fn successor(&self, create: &CreateCluster, index: u64, era: u64) -> Result<State, Refusal> {
        assert!(index > self.applied && era != self.stale.era, "a successor follows a discontinuity");
        let mut state = State {
            segments: self.segments.orphaned_to(create.founder),
            sas: self.sas.clone(),
            leases: self.leases.clone(),
            users: self.users.clone(),
            configurations: self.configurations.clone(),
            certificates: self.certificates.clone(),
            learned: self.learned.clone(),
            redirects: self.redirects.clone(),
            audit: self.audit.clone(),
            tombstones: self.tombstones.clone(),
            stale: self.stale.clone(),
            ..State::founded(create, index)?
        };
        state.enter_era(era);
        Ok(state)
    }
}
