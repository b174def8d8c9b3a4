//! Writes a script for Windows PowerShell 5.1 that configures the built-in client, with the cmdlets of `VpnClient`.
//!
//! Every value is in single quotes, where nothing expands. Comments contain no values.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crypto::cipher::{Cipher, Integ};
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::{EspProposal, IkeProposal};
use node_api::profile::ClientAuth;

use super::{MARK, Profile};

/// Without a byte order mark, Windows PowerShell reads the file in the ANSI code page, where some bytes of UTF-8 are
/// quotation marks.
const BYTE_ORDER_MARK: char = '\u{feff}';

const OPENING: &str = "\
# Run it in PowerShell as an administrator:  powershell -ExecutionPolicy Bypass -File FILE.ps1
# Running it again replaces the VPN connection.
#Requires -RunAsAdministrator
using namespace System.Security.Cryptography.X509Certificates
$ErrorActionPreference = 'Stop'
";

const ADD_CERTIFICATE: &str = "
function Add-Certificate($certificate, $storeName, $location) {
    $store = [X509Store]::new([StoreName]$storeName, [StoreLocation]$location)
    $store.Open('ReadWrite')
    $store.Add($certificate)
    $store.Close()
}
";

const REMOVE_OLD: &str = "
if (Get-VpnConnection -Name $name -AllUserConnection -ErrorAction SilentlyContinue) {
    Remove-VpnConnection -Name $name -AllUserConnection -Force
}
";

/// No cmdlet has this setting. Code page 28591 (ISO 8859-1) preserves every byte of the phone book's other entries.
const NO_CLASSFUL_ROUTE: &str = r#"
# Do not route the whole class A, B or C network of the assigned address.
$phonebook = Join-Path $env:ProgramData 'Microsoft\Network\Connections\Pbk\rasphone.pbk'
$encoding = [System.Text.Encoding]::GetEncoding(28591)
$text = $encoding.GetString([System.IO.File]::ReadAllBytes($phonebook))
$inEntry = $false
$lines = foreach ($line in ($text -split "`r`n")) {
    if ($line.StartsWith('[')) { $inEntry = $line -eq "[$name]" }
    if ($inEntry -and $line -eq 'DisableClassBasedDefaultRoute=0') { 'DisableClassBasedDefaultRoute=1' } else { $line }
}
[System.IO.File]::WriteAllBytes($phonebook, $encoding.GetBytes($lines -join "`r`n"))
"#;

pub(super) fn write(profile: &Profile) -> String {
    let (name, user) = (quote(&profile.name), quote(&profile.user));
    let mut script = format!("{BYTE_ORDER_MARK}# {MARK}.\n{OPENING}\n$name = {name}\n$user = {user}\n");
    script += &certificates(profile);
    script += REMOVE_OLD;
    script += &connection(profile);
    script += match profile.auth.uses_password() {
        true if profile.user.is_empty() => {
            "\nWrite-Host \"Added the VPN connection $name. Connect in Settings, VPN, and sign in with your name.\"\n"
        }
        true => {
            "\nWrite-Host \"Added the VPN connection $name. Connect in Settings, VPN, and sign in as $user.\"\n"
        }
        false => "\nWrite-Host \"Added the VPN connection $name for $user. Connect in Settings, VPN.\"\n",
    };
    script.replace('\n', "\r\n")
}

fn certificates(profile: &Profile) -> String {
    let mut script = String::new();
    if let Some(root) = &profile.server.root {
        script += &format!(
            "\n# The CA of the gateway.\n{}\nAdd-Certificate ([X509Certificate2]::new($bytes)) Root LocalMachine\n",
            decode(root.as_der())
        );
    }
    if let Some(credential) = &profile.credential {
        let (location, keys) = match profile.auth {
            ClientAuth::EapTls => ("CurrentUser", "UserKeySet"),
            _ => ("LocalMachine", "MachineKeySet"),
        };
        script += &format!(
            "\n# The user's certificate and key.\n{}\n\
             $passphrase = Read-Host 'Passphrase of the certificate' -AsSecureString\n\
             $flags = [X509KeyStorageFlags]'PersistKeySet, {keys}'\n\
             Add-Certificate ([X509Certificate2]::new($bytes, $passphrase, $flags)) My {location}\n",
            decode(&credential.pkcs12)
        );
        // Windows offers only a certificate whose chain it can build.
        let issuers = credential.contents.certificates.iter().skip(1);
        for issuer in issuers.filter(|issuer| Some(*issuer) != profile.server.root.as_ref()) {
            let store = if issuer.is_self_issued() { "Root" } else { "CertificateAuthority" };
            let bytes = decode(issuer.as_der());
            script +=
                &format!("{bytes}\nAdd-Certificate ([X509Certificate2]::new($bytes)) {store} LocalMachine\n");
        }
    }
    if script.is_empty() { script } else { format!("{ADD_CERTIFICATE}{script}") }
}

fn connection(profile: &Profile) -> String {
    let tunnel = &profile.tunnels[0];
    let mut options = String::from(match profile.auth {
        ClientAuth::Cert => "-AuthenticationMethod MachineCertificate",
        ClientAuth::EapTls => {
            "-AuthenticationMethod Eap -EapConfigXmlStream (New-EapConfiguration -Tls -UserCertificate).EapConfigXmlStream"
        }
        _ => {
            "-AuthenticationMethod Eap -EapConfigXmlStream (New-EapConfiguration).EapConfigXmlStream -RememberCredential"
        }
    });
    let (mut routes, mut is_split) = (Vec::new(), true);
    for route in tunnel.routes() {
        match (route.prefix, route.address.is_ipv4()) {
            (0, true) => is_split = false,
            // Windows adds no IPv6 default route by itself.
            (0, false) => routes.extend(["::/1".to_owned(), "8000::/1".to_owned()]),
            _ => routes.push(route.to_string()),
        }
    }
    if is_split {
        options += " -SplitTunneling";
    }
    if let Some(domain) = profile.domains.first() {
        options += &format!(" -DnsSuffix {}", quote(domain));
    }
    let mut script = String::new();
    // Otherwise Windows may choose the machine certificate of another CA.
    if let Some(ca) = profile.client_ca.as_ref().filter(|_| profile.auth == ClientAuth::Cert) {
        script += &format!("{}\n$issuer = [X509Certificate2]::new($bytes)\n", decode(ca.as_der()));
        options += " -MachineCertificateIssuerFilter $issuer";
    }
    script += &format!(
        "Add-VpnConnection -Name $name -ServerAddress {} -TunnelType Ikev2 -EncryptionLevel Required `\n    \
         {options} -AllUserConnection\n\
         Set-VpnConnectionIPsecConfiguration -ConnectionName $name -AllUserConnection -Force `\n    {} `\n    {}\n",
        quote(&profile.server.address),
        ike(&profile.ike).unwrap_or_default(),
        esp(&tunnel.esp).unwrap_or_default(),
    );
    for route in routes {
        script += &format!(
            "Add-VpnConnectionRoute -ConnectionName $name -DestinationPrefix '{route}' -AllUserConnection\n"
        );
    }
    if is_split {
        script += NO_CLASSFUL_ROUTE;
    }
    script
}

/// Returns the statement that sets `$bytes`.
fn decode(bytes: &[u8]) -> String {
    format!("$bytes = [Convert]::FromBase64String('{}')", STANDARD.encode(bytes))
}

/// Returns the parameters of `Set-VpnConnectionIPsecConfiguration`, or `None` if the client lacks an algorithm.
pub(super) fn ike(proposal: &IkeProposal) -> Option<String> {
    let cipher = cipher(proposal.protection.cipher()).filter(|name| *name != "GCMAES192")?;
    let hash = match proposal.prf {
        Prf::HmacSha1 => "SHA1",
        Prf::HmacSha256 => "SHA256",
        Prf::HmacSha384 => "SHA384",
        _ => return None,
    };
    let (group, _) = group(proposal.group)?;
    Some(format!("-EncryptionMethod {cipher} -IntegrityCheckMethod {hash} -DHGroup {group}"))
}

pub(super) fn esp(proposal: &EspProposal) -> Option<String> {
    let cipher = cipher(proposal.protection.cipher())?;
    let integrity = match proposal.protection.integ() {
        None => cipher,
        Some(Integ::HmacSha1_96) => "SHA196",
        Some(Integ::HmacSha256_128) => "SHA256128",
        Some(_) => return None,
    };
    let (_, group) = proposal.group.map_or(Some(("None", "None")), group)?;
    Some(format!(
        "-CipherTransformConstants {cipher} -AuthenticationTransformConstants {integrity} -PfsGroup {group}"
    ))
}

fn cipher(cipher: Cipher) -> Option<&'static str> {
    Some(match cipher {
        Cipher::AesCbc128 => "AES128",
        Cipher::AesCbc192 => "AES192",
        Cipher::AesCbc256 => "AES256",
        Cipher::AesGcm128 => "GCMAES128",
        Cipher::AesGcm192 => "GCMAES192",
        Cipher::AesGcm256 => "GCMAES256",
        _ => return None,
    })
}

/// Returns the names for `-DHGroup` and for `-PfsGroup`.
fn group(group: Group) -> Option<(&'static str, &'static str)> {
    Some(match group {
        Group::Modp1024 => ("Group2", "PFS2"),
        Group::Modp2048 => ("Group14", "PFS2048"),
        Group::Ecp256 => ("ECP256", "ECP256"),
        Group::Ecp384 => ("ECP384", "ECP384"),
        _ => return None,
    })
}

/// PowerShell also ends a string at the four typographic single quotation marks. Doubling one escapes it.
fn quote(text: &str) -> String {
    let is_quote = |c: char| matches!(c, '\'' | '\u{2018}'..='\u{201b}');
    let escaped: String =
        text.chars().flat_map(|c| std::iter::repeat_n(c, 1 + usize::from(is_quote(c)))).collect();
    format!("'{escaped}'")
}
