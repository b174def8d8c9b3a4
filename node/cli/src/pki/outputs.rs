//! The files of a new certificate: `NAME.pem` and `NAME.key`, and for a user `NAME.p12` and `NAME.pass`.

use std::path::{Path, PathBuf};

use crypto::Secret;
use crypto::certificate::{Certificate, name_attributes};
use crypto::container::Contents;
use crypto::rng::OsRng;
use node_api::error::UserError;
use node_api::{CertificateKind, CertificateRequest};
use node_config::read_bounded;
use node_config::source::FILE_LEN_MAX;
use node_pki::files::{self, PUBLIC, SECRET};
use node_pki::{check_request, passphrase};

/// A place for the files that was checked before the certificate is issued.
#[derive(Debug)]
pub struct Outputs {
    dir: PathBuf,
    name: String,
    is_user: bool,
    is_renewal: bool,
    /// `None`: a random one is written.
    passphrase: Option<Secret>,
}

impl Outputs {
    /// Fails if a file exists, unless this is a renewal and the files are those of an earlier certificate of the name.
    pub fn prepare(
        dir: &Path,
        request: &CertificateRequest,
        passphrase_file: Option<&Path>,
        is_renewal: bool,
    ) -> Result<Outputs, UserError> {
        check_request(request)?;
        let is_user = request.kind == CertificateKind::User;
        if !is_user && passphrase_file.is_some() {
            return Err(UserError::usage("--passphrase-file applies only to a user's certificate"));
        }
        let passphrase = passphrase_file.map(read_passphrase).transpose()?;
        let outputs =
            Outputs { dir: dir.to_owned(), name: request.name.clone(), is_user, is_renewal, passphrase };
        let extensions = match (is_user, passphrase_file) {
            (false, _) => &["pem", "key"][..],
            (true, Some(_)) => &["pem", "key", "p12"][..],
            (true, None) => &["pem", "key", "p12", "pass"][..],
        };
        let found = extensions.iter().map(|it| outputs.path(it)).find(|path| files::exists(path));
        if let Some(found) = found.filter(|_| !(is_renewal && outputs.has_earlier_certificate())) {
            let error = UserError::failed(format!("{} exists; nothing was issued", found.display()));
            let error = error.hint("name another directory with --out");
            return Err(match is_renewal {
                true => error.why("it does not belong to an earlier certificate of that name"),
                false => error.hint(format!("pontoon pki renew {}   (replaces the files)", request.name)),
            });
        }
        files::create_dir(dir)?;
        Ok(outputs)
    }

    /// Writes the files and returns their paths. `NAME.pem` has the CA's certificates after its own.
    pub fn write(&self, contents: &Contents) -> Result<Vec<String>, UserError> {
        let chain = Contents { certificates: contents.certificates.clone(), key: None }.to_pem();
        let mut all = vec![("pem", chain, PUBLIC), ("key", contents.key.clone().unwrap_or_default(), SECRET)];
        if self.is_user {
            let secret = self.passphrase.clone().unwrap_or_else(passphrase);
            let bundle = contents.to_pkcs12(&self.name, secret.as_bytes(), &mut OsRng);
            all.push((
                "p12",
                bundle.ok_or_else(|| UserError::failed("cannot encode PKCS #12"))?.into(),
                SECRET,
            ));
            if self.passphrase.is_none() {
                all.push(("pass", [secret.as_bytes(), &b"\n"[..]].concat().into(), SECRET));
            }
        }
        let write = |(extension, content, mode): (&str, Secret, u32)| {
            let path = self.path(extension);
            files::write(&path, content.as_bytes(), mode).map(|()| path.display().to_string())
        };
        let written = all.into_iter().map(write).collect::<Result<_, _>>()?;
        // The passphrase of the replaced PKCS #12 file would not open the new one.
        let old = self.path("pass");
        if let Some(new) = self.passphrase.as_ref().filter(|_| self.is_renewal)
            && read_passphrase(&old).is_ok_and(|it| it != *new)
        {
            std::fs::remove_file(&old).map_err(|error| files::write_error(&old, &error))?;
        }
        Ok(written)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.name))
    }

    fn has_earlier_certificate(&self) -> bool {
        let pem = read_bounded(&self.path("pem"), FILE_LEN_MAX).unwrap_or_default();
        let chain = Certificate::from_pem(&pem).unwrap_or_default();
        let subject = chain.first().filter(|own| !own.is_ca).and_then(|own| name_attributes(&own.subject));
        subject.is_some_and(|subject| {
            subject.iter().any(|it| it.value.eq_ignore_ascii_case(self.name.as_bytes()))
        })
    }
}

/// Reads the first line of a file, without a byte order mark.
fn read_passphrase(path: &Path) -> Result<Secret, UserError> {
    let unusable =
        |why: &str| UserError::usage(format!("cannot use the passphrase file {}", path.display())).why(why);
    let file = Secret::from(read_bounded(path, FILE_LEN_MAX).map_err(|why| unusable(&why))?);
    match node_config::first_line(file.as_bytes()) {
        [] => Err(unusable("its first line is empty")),
        line if !line.iter().all(|byte| (b' '..=b'~').contains(byte)) => Err(unusable(
            "it is not printable ASCII, which is all that every key store accepts; is it in UTF-16?",
        )),
        line if line.trim_ascii() != line => Err(unusable("it begins or ends with a space")),
        line => Ok(Secret::from_slice(line)),
    }
}
