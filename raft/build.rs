//! Generates the types of `src/proto.rs` from the files in `proto/`. `protox` parses them, so `protoc` is not needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = [
        "credentials.proto",
        "identity.proto",
        "join.proto",
        "log.proto",
        "seed.proto",
        "sled.proto",
        "snapshot_file.proto",
        "transport.proto",
        "wal.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    prost_build::Config::new()
        .type_attribute(".pontoon.store.LogId", "#[derive(PartialOrd, Ord)]")
        .type_attribute(".pontoon.store.Vote", "#[derive(PartialOrd, Ord)]")
        .compile_fds(descriptors)?;
    Ok(())
}
