//! The rarer AES modes against strongSwan.

use crate::prelude::*;

scenarios! {
    /// AES-XCBC, AES-CMAC, AES-CTR and AES-CCM in IKE and ESP, with rekeys
    "connect::legacy_algorithms" => aes_modes,
}

fn aes_modes(env: &TestEnv) -> Result {
    let suites = [
        ("aes128-aesxcbc-x25519", "aes128-aesxcbc"),
        ("aes256-aescmac-x25519", "aes256-aescmac-x25519"),
        ("aes128ctr-aesxcbc-x25519", "aes192ctr-sha256"),
        ("aes256ctr-sha512-x25519", "aes256ctr-aescmac"),
        ("aes128ccm12-aesxcbc-x25519", "aes128ccm8"),
        ("aes192ccm8-prfsha256-x25519", "aes256ccm16"),
        ("aes256ccm16-prfaescmac-x25519", "aes192ccm12"),
    ];
    let gateway = Gateway {
        ike: suites.map(|(ike, _)| ike.to_owned()).into(),
        esp: suites.map(|(_, esp)| esp.to_owned()).into(),
        ..Gateway::default()
    };
    let settings = Settings { plugins: "ctr ccm xcbc cmac", ..Settings::default() };
    let connected = Connected::loaded(env, &gateway, &settings, |it| it)?;
    for (ike, esp) in suites {
        connected.client.connect(&Connection::client(ALICE).suites(ike, esp)).context(ike)?;
        connected.client.rekey_ike(ALICE).context(ike)?;
        connected.client.rekey_child(ALICE).context(esp)?;
        transfer_both_ways(&connected.world.client, SERVER.into(), 100_000).context(esp)?;
        connected.client.terminate(ALICE)?;
    }
    Ok(())
}
