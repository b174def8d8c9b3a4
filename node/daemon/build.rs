//! Generates the types of `src/proto.rs` from the files in `node/proto`. `protox` parses them, so `protoc` is not needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../proto");
    let files = [
        "accounting.proto",
        "attempts.proto",
        "checks.proto",
        "clock.proto",
        "console.proto",
        "document.proto",
        "events.proto",
        "fence.proto",
        "forward.proto",
        "half_open.proto",
        "history.proto",
        "load.proto",
        "mac_addresses.proto",
        "migration.proto",
        "ocsp.proto",
        "routed.proto",
        "session_timeout.proto",
        "settings.proto",
        "silence.proto",
        "snat.proto",
        "stats.proto",
        "stranded.proto",
        "throttle.proto",
    ];
    let descriptors = protox::compile(files, ["../proto"])?;
    prost_build::Config::new().btree_map(["."]).compile_fds(descriptors)?;
    Ok(())
}
