//! `cargo package-all`: builds the files of a release in `target/dist` (docs/internals/contributing.md).

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::{cargo, ensure, exec, root};

use crate::{arm64, licences, package};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Args, Debug)]
pub struct Options {
    /// Pack this `pontoon` instead of making release builds
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The base of the container image; its C library must be as new as that of the build
    #[arg(long, value_name = "IMAGE", default_value = "debian:bookworm-slim")]
    base: String,
}

/// Replaces `target/dist`, and prints the checksums of its files.
pub fn build(options: Options) -> Result {
    let arm64_program = match options.program {
        Some(_) => Err(Stop::Skipped("--program names one build".into())),
        None => arm64::release_program(),
    };
    let program = options.program.map_or_else(package::release_program, Ok)?;
    let program = program.canonicalize().context(program.display())?;
    let version = exec::run(Command::new(&program).arg("--version"))?;
    ensure!(version.trim() == format!("pontoon {VERSION}"), "{} is not pontoon {VERSION}", program.display());

    let (scratch, dist) = (tempfile::tempdir()?, cargo::target_dir()?.join("dist"));
    let (output, tree) = (scratch.path().join("output"), scratch.path().join(format!("pontoon-{VERSION}")));
    fs::create_dir(&output)?;
    let deb = package::deb_of(&program, &root(), &scratch.path().join("target"))?;
    exec::run(Command::new("cp").arg(deb).arg(&output))?;
    assemble(&tree)?;
    fs::copy(tree.join(licences::FILE), output.join(licences::FILE))?;
    let tarball = |architecture| output.join(format!("pontoon-{VERSION}-{architecture}-linux.tar.gz"));
    match arm64_program {
        Ok(arm64_program) => {
            let deb = package::arm64_deb_of(&arm64_program, &program, &scratch.path().join("target"))?;
            exec::run(Command::new("cp").arg(deb).arg(&output))?;
            archive(&tree, &arm64_program, arm64::STRIP, &tarball("aarch64"))?;
        }
        Err(Stop::Skipped(why)) => println!("skipped: the cross build for arm64: {why}"),
        Err(failed) => return Err(failed),
    }
    // This leaves the native program in the tree, for the image.
    archive(&tree, &program, "strip", &tarball(ARCH))?;
    match exec::run(Command::new("docker").arg("version")) {
        Ok(_) => {
            save_image(&tree, &options.base, &output.join(format!("pontoon-{VERSION}-{ARCH}-image.tar")))?
        }
        Err(_) => println!("skipped: the container image, because Docker does not run here"),
    }
    let checksums = exec::run(Command::new("sh").args(["-c", "sha256sum -- *"]).current_dir(&output))?;
    fs::write(output.join("SHA256SUMS"), &checksums)?;

    // Last, so that a failure leaves no incomplete release.
    if dist.exists() {
        fs::remove_dir_all(&dist).context(dist.display())?;
    }
    exec::run(Command::new("mv").arg(&output).arg(&dist))?;
    print!("{}:\n{checksums}", dist.display());
    Ok(())
}

/// Creates the directory that the tarball contains, with the licences and `node/dist`.
fn assemble(tree: &Path) -> Result {
    fs::create_dir(tree)?;
    let files = ["LICENSE-APACHE", "LICENSE-MIT", "node/dist"];
    exec::run(Command::new("cp").arg("--recursive").args(files).arg(tree).current_dir(root()))?;
    fs::remove_dir_all(tree.join("dist/debian"))?;
    Ok(fs::write(tree.join(licences::FILE), licences::collect()?)?)
}

/// Puts `program` into `tree` with the command `strip`, and packs the tree as `tarball`.
fn archive(tree: &Path, program: &Path, strip: &str, tarball: &Path) -> Result {
    exec::run(Command::new(strip).arg(program).arg("-o").arg(tree.join("pontoon")))?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--mode=go=rX", "--file"]);
    exec::run(tar.arg(tarball).arg(format!("pontoon-{VERSION}")).current_dir(tree.join(".."))).map(drop)
}

/// Builds the image `pontoon:VERSION` from `tree`, checks that its program starts, and writes it to `file` plus `.gz`.
fn save_image(tree: &Path, base: &str, file: &Path) -> Result {
    let tag = format!("pontoon:{VERSION}");
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--tag", &tag, "--build-arg", &format!("BASE={base}")]);
    // Use the legacy builder, which every engine has.
    exec::run(build.args(["--file", "dist/Dockerfile", "."]).env("DOCKER_BUILDKIT", "0").current_dir(tree))?;
    exec::run(Command::new("docker").args(["run", "--rm", "--network=none", &tag, "version"]))?;
    exec::run(Command::new("docker").args(["save", &tag, "--output"]).arg(file))?;
    exec::run(Command::new("chmod").arg("644").arg(file))?;
    exec::run(Command::new("gzip").arg("--no-name").arg(file)).map(drop)
}
