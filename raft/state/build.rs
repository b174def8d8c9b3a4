//! Generates the types of `src/proto.rs` from the files in `proto/`. `protox` parses them, so `protoc` is not needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = ["admin.proto", "backup.proto", "command.proto", "snapshot.proto", "users.proto"];
    let descriptors = protox::compile(files, ["proto"])?;
    prost_build::compile_fds(descriptors)?;
    Ok(())
}
