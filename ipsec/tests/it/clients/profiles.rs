//! Profiles of built-in clients and third-party gateways: their offers and messages, as published logs show them.
//!
//! Sources: the interoperability pages of strongSwan's documentation with its logs of Windows; logs in the issues of
//! strongSwan, Libreswan (222, 765, 1450: iOS, Azure, macOS 14) and hwdsl2/setup-ipsec-vpn (Android, macOS); Android's
//! IKE library; the guides of AWS, Google Cloud, Cisco and Fortinet. Where no log shows the payload order, strongSwan's is used.

/// A client's behavior, in the notation of `notation.rs`.
pub struct Profile {
    pub name: &'static str,
    /// The proposals configured on the gateway.
    pub configured: &'static [&'static str],
    pub ike: &'static [&'static str],
    /// Groups apply only to rekeys.
    pub esp: &'static [&'static str],
    pub init: &'static str,
    pub auth: &'static str,
    /// The networks behind a gateway that uses a pre-shared key. If empty, the peer is a laptop behind a NAT with a
    /// password.
    pub networks: &'static [&'static str],
    /// Minutes after which it rekeys its Child SA and its IKE SA. 0 means later than the gateway.
    pub rekeys: (u64, u64),
    pub quirks: &'static [Quirk],
    /// The expected IKE and ESP suites.
    pub expected: (&'static str, &'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Quirk {
    /// Requests its original, wide selectors when it rekeys a Child SA.
    WidensSelectors,
    /// Rekeys its IKE SA with only the selected proposal, under its original number.
    KeepsProposalNumber,
    /// Refuses Child SA rekeys that it did not initiate, with a private error notify.
    RefusesPeerRekey,
    /// Refuses the gateway's requests while one of its own is unanswered.
    RefusesWhileBusy,
    /// Ends its session at a KE payload in the gateway's Child SA rekey.
    FailsOnRekeyKe,
    /// Accepts any message ID above the last one.
    SkipsMessageIds,
    /// Requires PFS for every Child SA except the first.
    RequiresPfs,
    /// Is offered EAP-TLS first, and requests MSCHAPv2 with a Nak.
    Naks,
    /// Uses a machine certificate with its subject as identity, and lists so many CAs that it needs this many
    /// fragments.
    Machine { fragments: usize },
}

use Quirk::{
    FailsOnRekeyKe, KeepsProposalNumber, Machine, Naks, RefusesPeerRekey, RefusesWhileBusy, RequiresPfs,
    SkipsMessageIds, WidensSelectors,
};

const MODERN: &[&str] = &["modern"];
const LEGACY: &[&str] = &["modern", "legacy"];
const EVERYTHING: &[&str] = &["0.0.0.0/0"];

const WINDOWS_INIT: &str = "SA KE No N(FRAG_SUP) N(NATD_S_IP) N(NATD_D_IP) V(MS NT5 ISAKMPOAKLEY v9) \
    V(MS-Negotiation Discovery Capable) V(Vid-Initial-Contact) V(01528bbbc00696121849ab9a1c5b2a5100000002)";
const WINDOWS_AUTH: &str = "IDi CERTREQ N(MOBIKE_SUP) CPRQ(ADDR DNS NBNS SRV ADDR6 DNS6 SRV6) SA TSi TSr";
const MACHINE_AUTH: &str = "IDi CERT AUTH N(MOBIKE_SUP) CPRQ(ADDR DNS NBNS SRV ADDR6 DNS6 SRV6) SA TSi TSr";
const APPLE_INIT: &str = "SA KE No N(REDIR_SUP) N(NATD_S_IP) N(NATD_D_IP) N(FRAG_SUP)";
const APPLE_AUTH: &str = "IDi N(INIT_CONTACT) IDr CPRQ(ADDR MASK DHCP DNS ADDR6 DHCP6 DNS6 DOMAIN) N(ESP_TFC_PAD_N) \
    N(NON_FIRST_FRAG) SA TSi TSr N(MOBIKE_SUP) N(EAP_ONLY)";
const SITE_INIT: &str = "SA KE No N(NATD_S_IP) N(NATD_D_IP) N(FRAG_SUP) N(HASH_ALG)";
const SITE_AUTH: &str = "IDi N(INIT_CONTACT) IDr AUTH SA TSi TSr";

const WINDOWS: Profile = Profile {
    name: "Windows after Set-VpnConnectionIPsecConfiguration",
    configured: MODERN,
    ike: &["aes256gcm16-prfsha384-ecp384"],
    esp: &["aes256gcm16-ecp384"],
    init: WINDOWS_INIT,
    auth: WINDOWS_AUTH,
    networks: &[],
    rekeys: (58, 0),
    quirks: &[WidensSelectors, RefusesPeerRekey],
    expected: ("aes256gcm16-prfsha384-ecp384", "aes256gcm16"),
};

const APPLE: Profile = Profile {
    name: "macOS 14 and iOS 17, by a profile that names no suite",
    configured: MODERN,
    ike: &[
        "aes256gcm16-prfsha256-ecp256",
        "aes256gcm16-prfsha256-modp2048",
        "aes256-sha256-ecp256",
        "aes256-sha256-modp2048",
    ],
    esp: &["aes256gcm16-ecp256", "aes256gcm16", "aes256-sha256-ecp256", "aes256-sha256"],
    init: APPLE_INIT,
    auth: APPLE_AUTH,
    networks: &[],
    rekeys: (24, 48),
    quirks: &[KeepsProposalNumber],
    expected: ("aes256gcm16-prfsha256-ecp256", "aes256gcm16"),
};

pub const PROFILES: &[Profile] = &[
    Profile {
        name: "Windows 10 and 11 out of the box",
        configured: LEGACY,
        ike: &[
            "3des-sha1-modp1024",
            "3des-sha256-modp1024",
            "3des-sha384-modp1024",
            "aes128-sha1-modp1024",
            "aes128-sha256-modp1024",
            "aes128-sha384-modp1024",
            "aes192-sha1-modp1024",
            "aes192-sha256-modp1024",
            "aes192-sha384-modp1024",
            "aes256-sha1-modp1024",
            "aes256-sha256-modp1024",
            "aes256-sha384-modp1024",
        ],
        esp: &["aes256-sha1", "aes128-sha1", "3des-sha1", "des-sha1", "null-sha1"],
        expected: ("aes256-sha256-modp1024", "aes256-sha1"),
        ..WINDOWS
    },
    WINDOWS,
    Profile {
        name: "Windows with a password, where others have certificates",
        quirks: &[WidensSelectors, RefusesPeerRekey, Naks],
        ..WINDOWS
    },
    Profile {
        name: "Windows with a machine certificate",
        auth: MACHINE_AUTH,
        quirks: &[WidensSelectors, RefusesPeerRekey, Machine { fragments: 29 }],
        ..WINDOWS
    },
    Profile {
        name: "Windows with a machine certificate and the maximum number of fragments",
        auth: MACHINE_AUTH,
        quirks: &[WidensSelectors, RefusesPeerRekey, Machine { fragments: 64 }],
        ..WINDOWS
    },
    APPLE,
    Profile {
        name: "macOS 14 and iOS 17, with the third proposal selected",
        configured: &["aes256-sha256-ecp256"],
        esp: &["aes256-sha256-ecp256", "aes256-sha256"],
        expected: ("aes256-sha256-ecp256", "aes256-sha256"),
        ..APPLE
    },
    Profile {
        name: "iOS 16, set up by hand",
        ike: &[
            "aes256-sha256-modp2048",
            "aes256-sha256-ecp256",
            "aes256-sha256-modp1536",
            "aes128-sha1-modp1024",
            "3des-sha1-modp1024",
        ],
        esp: &["aes256-sha256-modp2048", "aes256-sha256", "aes128-sha1", "3des-sha1"],
        rekeys: (0, 0),
        quirks: &[],
        expected: ("aes256-sha256-modp2048", "aes256-sha256"),
        ..APPLE
    },
    Profile {
        name: "Android 12 and later",
        configured: MODERN,
        ike: &[
            "aes256ctr-aes256-aes192ctr-aes192-aes128ctr-aes128-sha512-sha384-sha256-aesxcbc-aescmac-\
             modp4096-x25519-modp3072-modp2048-prfsha1-prfaesxcbc-prfsha256-prfsha384-prfsha512-prfaescmac",
            "chacha20poly1305-aes256gcm16-aes256gcm12-aes256gcm8-aes192gcm16-aes192gcm12-aes192gcm8-\
             aes128gcm16-aes128gcm12-aes128gcm8-modp4096-x25519-modp3072-modp2048-\
             prfsha1-prfaesxcbc-prfsha256-prfsha384-prfsha512-prfaescmac",
        ],
        esp: &[
            "aes256ctr-aes256-aes192ctr-aes192-aes128ctr-aes128-sha512-sha384-sha256-aesxcbc-aescmac",
            "chacha20poly1305-aes256gcm16-aes256gcm12-aes256gcm8-aes192gcm16-aes192gcm12-aes192gcm8-\
             aes128gcm16-aes128gcm12-aes128gcm8",
        ],
        init: SITE_INIT,
        auth: "IDi IDr SA TSi TSr CPRQ(ADDR ADDR6 DNS DNS6) N(MOBIKE_SUP)",
        networks: &[],
        rekeys: (60, 120),
        quirks: &[RefusesWhileBusy],
        expected: ("aes256gcm16-prfsha256-modp4096", "aes256gcm16"),
    },
    Profile {
        name: "Android 11",
        configured: LEGACY,
        ike: &[
            "aes256-aes192-aes128-sha512-sha384-sha256-aesxcbc-modp4096-modp3072-modp2048-prfaesxcbc-prfsha1",
            "aes256gcm16-aes192gcm16-aes128gcm16-modp4096-modp3072-modp2048-prfaesxcbc-prfsha1",
        ],
        esp: &["aes256-aes192-aes128-sha512-sha384-sha256", "aes256gcm16-aes192gcm16-aes128gcm16"],
        init: SITE_INIT,
        auth: "IDi IDr SA TSi TSr CPRQ(ADDR ADDR6 DNS DNS6)",
        networks: &[],
        rekeys: (0, 120),
        quirks: &[RefusesWhileBusy, FailsOnRekeyKe],
        expected: ("aes256gcm16-prfsha1-modp4096", "aes256gcm16"),
    },
    Profile {
        name: "Libreswan",
        configured: MODERN,
        ike: &[
            "aes256gcm16-prfsha512-prfsha256-ecp256-ecp384-ecp521-x25519-modp4096-modp3072-modp2048-modp8192",
            "aes128gcm16-prfsha512-prfsha256-ecp256-ecp384-ecp521-x25519-modp4096-modp3072-modp2048-modp8192",
            "chacha20poly1305-prfsha512-prfsha256-ecp256-ecp384-ecp521-x25519-modp4096-modp3072-modp2048",
            "aes256-aes128-sha512-sha256-ecp256-ecp384-ecp521-x25519-modp4096-modp3072-modp2048-modp8192",
        ],
        esp: &["aes256gcm16", "aes128gcm16", "chacha20poly1305", "aes256-aes128-sha512-sha256"],
        init: "SA KE No N(FRAG_SUP) N(HASH_ALG) N(NATD_S_IP) N(NATD_D_IP)",
        auth: SITE_AUTH,
        networks: &["10.20.0.0/16"],
        rekeys: (470, 470),
        quirks: &[SkipsMessageIds],
        expected: ("aes256gcm16-prfsha256-ecp256", "aes256gcm16"),
    },
    Profile {
        name: "OpenIKED",
        configured: MODERN,
        ike: &[
            "aes128gcm16-aes256gcm16-prfsha256-prfsha384-prfsha512-prfsha1-\
             x25519-ecp521-ecp384-ecp256-modp4096-modp3072-modp2048-modp1536-modp1024",
            "aes256-aes192-aes128-3des-sha256-sha384-sha512-sha1-\
             x25519-ecp521-ecp384-ecp256-modp4096-modp3072-modp2048-modp1536-modp1024",
        ],
        esp: &[
            "aes128gcm16-aes256gcm16-esn-noesn",
            "aes256-aes192-aes128-sha256-sha384-sha512-sha1-esn-noesn",
        ],
        init: SITE_INIT,
        auth: SITE_AUTH,
        networks: &["10.20.0.0/16"],
        rekeys: (180, 0),
        quirks: &[],
        expected: ("aes256gcm16-prfsha256-x25519", "aes256gcm16-esn"),
    },
    Profile {
        name: "AWS Site-to-Site VPN, with its default options",
        configured: MODERN,
        ike: &[
            "aes128-aes256-sha1-sha256-sha384-sha512-modp1024-modp2048-modp3072-modp4096-ecp256-ecp384-ecp521",
            "aes128gcm16-aes256gcm16-prfsha1-prfsha256-prfsha384-prfsha512-\
             modp1024-modp2048-modp3072-modp4096-ecp256-ecp384-ecp521",
        ],
        esp: &[
            "aes128-aes256-sha1-sha256-sha384-sha512-modp1024-modp2048-modp3072-modp4096-ecp256-ecp384",
            "aes128gcm16-aes256gcm16-modp1024-modp2048-modp3072-modp4096-ecp256-ecp384",
        ],
        init: SITE_INIT,
        auth: SITE_AUTH,
        networks: EVERYTHING,
        rekeys: (48, 470),
        quirks: &[RequiresPfs],
        expected: ("aes256gcm16-prfsha256-ecp256", "aes256gcm16"),
    },
    Profile {
        name: "Azure VPN gateway, with its default policy",
        configured: LEGACY,
        ike: &[
            "aes256-sha1-modp1024",
            "aes256-sha256-modp1024",
            "aes128-sha1-modp1024",
            "aes128-sha256-modp1024",
            "3des-sha1-modp1024",
            "3des-sha256-modp1024",
        ],
        esp: &["aes256gcm16", "aes256-sha1", "3des-sha1", "aes256-sha256", "aes128-sha1", "3des-sha256"],
        init: WINDOWS_INIT,
        auth: "IDi AUTH SA TSi TSr",
        networks: EVERYTHING,
        rekeys: (350, 456),
        quirks: &[],
        expected: ("aes256-sha256-modp1024", "aes256gcm16"),
    },
    Profile {
        name: "Google Cloud VPN",
        configured: MODERN,
        ike: &[
            "aes256gcm16-aes192gcm16-aes128gcm16-prfsha512-prfsha384-prfsha256-prfsha1-\
             modp2048-modp4096-modp3072-ecp256-ecp384-x25519-modp1536-modp1024",
            "aes256-aes192-aes128-sha512-sha384-sha256-sha1-\
             modp2048-modp4096-modp3072-ecp256-ecp384-x25519-modp1536-modp1024",
        ],
        esp: &[
            "aes256gcm16-aes192gcm16-aes128gcm16-modp2048-modp4096-modp3072-ecp256-ecp384-x25519",
            "aes256-aes192-aes128-sha512-sha384-sha256-sha1-modp2048-modp4096-modp3072-ecp256-ecp384-x25519",
        ],
        init: SITE_INIT,
        auth: SITE_AUTH,
        networks: &["10.20.0.0/16", "10.30.0.0/16", "10.31.7.0/24"],
        rekeys: (170, 590),
        quirks: &[RequiresPfs],
        expected: ("aes256gcm16-prfsha256-modp2048", "aes256gcm16"),
    },
    Profile {
        name: "Cisco IOS-XE, with its smart defaults",
        configured: LEGACY,
        ike: &["aes256-sha512-sha384-ecp256-modp2048-ecp521-modp1536"],
        esp: &["aes128-sha1"],
        init: "SA KE No V(Cisco Delete Reason) N(NATD_S_IP) N(NATD_D_IP)",
        auth: "V(Cisco Delete Reason) IDi AUTH SA TSi TSr N(INIT_CONTACT) N(SET_WINSIZE) N(ESP_TFC_PAD_N) \
               N(NON_FIRST_FRAG)",
        networks: EVERYTHING,
        rekeys: (55, 0),
        quirks: &[],
        expected: ("aes256-sha384-ecp256", "aes128-sha1"),
    },
    Profile {
        name: "FortiGate 7",
        configured: MODERN,
        ike: &[
            "aes128-sha256-modp2048-modp1536",
            "aes256-sha256-modp2048-modp1536",
            "aes128gcm16-prfsha256-modp2048-modp1536",
            "aes256gcm16-prfsha384-modp2048-modp1536",
            "chacha20poly1305-prfsha256-modp2048-modp1536",
        ],
        esp: &[
            "aes128-sha1-modp2048-modp1536",
            "aes256-sha1-modp2048-modp1536",
            "aes128-sha256-modp2048-modp1536",
            "aes256-sha256-modp2048-modp1536",
            "aes128gcm16-modp2048-modp1536",
            "aes256gcm16-modp2048-modp1536",
            "chacha20poly1305-modp2048-modp1536",
        ],
        init: SITE_INIT,
        auth: SITE_AUTH,
        networks: &["10.20.0.0/16"],
        rekeys: (0, 0),
        quirks: &[RequiresPfs],
        expected: ("aes256gcm16-prfsha384-modp2048", "aes256gcm16"),
    },
];
