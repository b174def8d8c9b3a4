//! Responses that may be sent only after their change is committed.

/// Holds `T` until its change is applied. Only the commit path (`raft::cluster`) calls `open`, which a tidy test
/// enforces. If the change is refused, the value is dropped unopened.
#[must_use = "a sealed reply is sent only if its change is committed"]
pub struct Sealed<T>(T);

impl<T> Sealed<T> {
    pub fn new(inner: T) -> Self {
        Sealed(inner)
    }

    /// Releases the value. Call this only after the change has been applied locally.
    pub fn open(self) -> T {
        self.0
    }
}

impl<T> std::fmt::Debug for Sealed<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealed")
    }
}
