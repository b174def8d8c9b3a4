//! Fuzz targets for the formats of `crypto` that IKE does not carry. `make-seeds.sh` writes their seeds.

use crypto::certificate::{Certificate, OcspRequest, RawKey, Revocations};
use crypto::container::{self, Contents};
use crypto::rng::SeededRng;
use crypto::signature::SigningKey;
use crypto::{Secret, age, der};

use super::{CA_PEM, signed};

const PASSPHRASE: &[u8] = b"correct horse battery staple";

/// Parses the input as an OCSP response, and as the content of one that the CA has signed.
pub fn ocsp(data: &[u8]) {
    const BASIC: [u8; 11] = [6, 9, 0x2b, 6, 1, 5, 5, 7, 0x30, 1, 1];
    const SUCCESSFUL: [u8; 3] = [0x0a, 1, 0];
    let ca = &Certificate::from_pem(CA_PEM).expect("the test CA's certificate")[0];
    let bytes = der::concat(0x30, &[&BASIC, &der::concat(4, &[&signed(data)])]);
    let (known, now) = (Revocations::default(), ca.valid.0.midpoint(ca.valid.1));
    for response in [data, &der::concat(0x30, &[&SUCCESSFUL, &der::concat(0xa0, &[&bytes])])] {
        let request = OcspRequest { issuer: ca, serial: &[0x81], nonce: Some([7; 16]) };
        if let Ok(status) = request.verify(response, &known, now) {
            assert!(status.is_revoked || now < status.next_update, "an expired response admits a peer");
        }
    }
}

/// Opens a file with keys or certificates, in any format. Its content must survive the conversion to PEM.
pub fn key_file(data: &[u8]) {
    let _ = (container::is_irregular_pem(data), RawKey::read(data));
    let Ok(mut contents) = Contents::open(data, Some(PASSPHRASE)) else { return };
    container::put_leaf_first(&mut contents.certificates);
    let pem = contents.to_pem();
    let _ = SigningKey::from_pem(pem.as_bytes());
    assert_eq!(Contents::open(pem.as_bytes(), None), Ok(contents));
}

/// Decrypts the input as a backup file if its key derivation is cheap, and encrypts it as the content of one.
pub fn age_file(data: &[u8]) {
    let passphrase = Secret::from_slice(PASSPHRASE);
    match age::work_factor(data) {
        Ok(0..=6) => drop(age::decrypt(data, &passphrase)),
        Ok(_) => {}
        Err(error) => assert_eq!(age::decrypt(data, &passphrase), Err(error)),
    }
    let file = age::encrypt(data, &passphrase, 1, &mut SeededRng::new(1)).expect("a valid work factor");
    assert_eq!(age::decrypt(&file, &passphrase), Ok(Secret::from_slice(data)));
}
