//! The size limits of a gateway configuration, which depend on the cluster version that stores it.

use ipsec::policy::Dialect;
use raft_state::limits as stored;

use super::diagnostic::{Code, Diagnostic};
use super::source::GatewaySource;

/// Returns an error for each limit that `source` exceeds.
pub fn exceeded(source: &GatewaySource) -> Vec<Diagnostic> {
    let (text, count) = (source.toml.len(), source.files.len());
    let files: usize = source.files.iter().map(|(name, bytes)| name.len() + bytes.len()).sum();
    let (limits, help) = match source.dialect() {
        Dialect::V1 => (
            vec![
                ("bytes of text", text, stored::CONFIGURATION_LEN_MAX),
                ("referenced files", count, stored::FILES_MAX),
                ("bytes in referenced files", files, stored::FILES_LEN_MAX),
            ],
            "this is the limit of cluster version 1; `pontoon upgrade` raises it",
        ),
        Dialect::V2 | Dialect::V3 | Dialect::V4 | Dialect::V5 | Dialect::V6 => (
            vec![
                ("bytes in its text and referenced files", text + files, stored::LARGE_LEN_MAX),
                ("referenced files", count, stored::LARGE_FILES_MAX),
            ],
            "keep users in a RADIUS server, or authenticate them with certificates",
        ),
    };
    let error = |(what, _, limit)| {
        Diagnostic::error(Code::File, 0..0, format!("the configuration has more than {limit} {what}"))
            .help(help)
    };
    limits.into_iter().filter(|(_, size, limit)| size > limit).map(error).collect()
}

#[cfg(test)]
mod tests {
    use crypto::Secret;

    use super::*;

    #[test]
    fn error_names_the_exceeded_limit() {
        for (dialect, text, count, each, expected) in [
            (Dialect::V1, 1 << 20, 1_024, 1_000, None),
            (Dialect::V1, (1 << 20) + 1, 0, 0, Some("more than 1048576 bytes of text")),
            (Dialect::V1, 0, 1_025, 1, Some("more than 1024 referenced files")),
            (Dialect::V1, 0, 33, 64 << 10, Some("more than 2097152 bytes in referenced files")),
            (Dialect::V2, 20 << 20, 110_000, 32, None),
            (Dialect::V2, 31 << 20, 17, 64 << 10, Some("more than 33554432 bytes in its text and")),
            (Dialect::V2, 0, 250_001, 0, Some("more than 250000 referenced files")),
        ] {
            let files = (0..count).map(|n: usize| (n.to_string(), Secret::from(vec![0; each]))).collect();
            let found = exceeded(&GatewaySource { toml: "#".repeat(text), files }.with_dialect(dialect));
            assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
            assert!(found.iter().zip(expected).all(|(found, text)| found.text.contains(text)), "{found:?}");
        }
    }
}
