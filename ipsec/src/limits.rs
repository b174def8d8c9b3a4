//! Implementation limits. Constants fixed by the RFCs are in `spec`. Relations between limits are asserted at compile
//! time.

use crate::rate::Rate;

/// The minimum block of sequence numbers (the paper's checkpoint interval).
pub const SMALLEST_BLOCK: u64 = 10_000;

/// The first block of a Child SA in each epoch. Half of it lasts 75 s at 4,000 packets a second, for a quiet tunnel that
/// starts to send while the disks stall.
pub const FIRST_BLOCK: u64 = 600_000;

/// The maximum block size. Skipped numbers count as used, and there are only 2^32 without ESN.
pub const LARGEST_BLOCK: u64 = 8_000_000;

/// Returns [`SMALLEST_BLOCK`], or a small value if [`crate::tiny`] is on.
pub fn smallest_block() -> u64 {
    if crate::tiny::is_on() { 8 } else { SMALLEST_BLOCK }
}

/// Returns the size of the first block that an entry grants at this cluster version. Each replica computes that block
/// itself, so the result for a released version must never change (I1).
pub fn first_block(cluster_version: u32) -> u64 {
    if cluster_version < 4 || crate::tiny::is_on() { smallest_block() } else { FIRST_BLOCK }
}

/// Returns [`LARGEST_BLOCK`], or a small value if [`crate::tiny`] is on.
pub fn largest_block() -> u64 {
    if crate::tiny::is_on() { 64 } else { LARGEST_BLOCK }
}

/// Inbound sequence numbers that a Child SA with `replay = "strict"` may accept before its owner has claimed any.
pub const FIRST_CLAIM: u64 = 16;

/// The furthest that a claim extends beyond the received packets. At most this many inbound packets are lost after a
/// crash.
pub const LARGEST_CLAIM: u64 = 200_000;

/// The claims of one Child SA. A steady peer needs ten a second, but one that skips numbers could cause one per packet.
pub const CLAIMS: Rate = Rate { burst: 64, per_second: 40 };

/// Limits on one login: an IKE SA and those that rekeys derive from it (I14).
pub mod login {
    use super::Rate;

    /// The peer's rekeys are refused while it has this many IKE SAs. It needs two, and three in a rekey collision.
    pub const IKE_SAS_MAX: usize = 4;
    /// Commits beyond which the peer's requests are dropped. Creating, rekeying and deleting 64 Child SAs takes 320.
    pub const COMMITS: Rate = Rate { burst: 512, per_second: 20 };
    /// The same for the microseconds of CPU time that its messages cost. 128 exchanges with MODP-4096 fit.
    pub const WORK_US: Rate = Rate { burst: 3_000_000, per_second: 50_000 };
    /// A commit counts this many times while the IKE SA is closing, because an identity can have many such SAs.
    pub const CLOSING_COMMIT_WEIGHT: u64 = 64;
    /// The time between two reports that the login exceeds a rate.
    pub const REPORT_INTERVAL_MS: u64 = 10_000;
    /// Replaced and closing IKE SAs of an identity whose logins are limited, beyond that limit. A login removes the excess.
    pub const ENDED_PER_IDENTITY: usize = 16;
    /// The IKE SAs of an identity that a login compares, besides those that it must close.
    pub const COMPARED_MAX: usize = 128;
    /// The duplicates that `unique = "replace"` can leave on purpose: those of a site that reopens its IKE SAs, and ours.
    pub const DUPLICATES_MAX: usize = super::REOPENED_MAX + 1;
    /// The time that a login beyond the limit has to request its first Child SA. strongSwan repeats a request after 4 s.
    pub const FIRST_CHILD_MS: u64 = 6_000;
    /// The time in which a peer must answer a check, before `max_tunnels` takes it for dead.
    pub const RIVAL_CHECK_MS: u64 = 2_000;
    /// The age up to which a new owner counts a login again. It exceeds the longest login, and spares a takeover the others.
    pub const RECOUNTED_MS: u64 = 10 * 60_000;
}

/// Live Child SAs under one IKE SA.
pub const CHILDREN_PER_IKE_SA: usize = 64;

/// The same with those that are replaced or closing: a peer may rekey all before it deletes any, with one collision.
pub const CHILDREN_WITH_REKEYS_MAX: usize = 2 * CHILDREN_PER_IKE_SA + 1;

/// Returns how many Child SAs a record may have at this cluster version. Each replica enforces that itself, so the result
/// for a released version must never change (I10).
pub fn children_with_rekeys_max(cluster_version: u32) -> usize {
    if cluster_version < 5 { CHILDREN_PER_IKE_SA } else { CHILDREN_WITH_REKEYS_MAX }
}

/// Half-open IKE SAs per segment. Beyond this, the oldest one from the source with the most is evicted.
pub const HALF_OPEN_PER_SEGMENT: usize = 256;

/// Half-open IKE SAs per source (an IPv4 address or an IPv6 /64). Must allow for several clients behind one NAT.
pub const HALF_OPEN_PER_SOURCE: usize = 32;

/// The minimum age before a source at its limit may evict its oldest SA. This bounds the key exchanges that one
/// attacker causes.
pub const HALF_OPEN_MIN_AGE_MS: u64 = 5_000;

/// Half-open IKE SAs per segment at which a COOKIE becomes required (RFC 7296, 2.6).
pub const HALF_OPEN_BEFORE_COOKIE: usize = 8;

/// What the unauthenticated peers of one node may use together (I13). A lone address gets half; see `rate::Shares`.
pub mod unauthenticated {
    use super::Rate;

    /// The microseconds of CPU time spent on attempts that have not succeeded, or not yet.
    pub const WORK_US: Rate = Rate { burst: 2_500_000, per_second: 625_000 };
    /// The part of that burst which is not shared, but kept for sources that have used at most `LIGHT_USE_US`.
    pub const LIGHT_RESERVE_US: u64 = 500_000;
    pub const LIGHT_USE_US: u64 = 1_000;
    /// What the one attempt of such a source may cost: MODP-4096, two RSA-4096 signatures and a TLS handshake.
    /// `work::sha1_surcharge` is allowed in addition.
    pub const LIGHT_ATTEMPT_US: u64 = 64_000;
    /// The bytes of half-open IKE SAs that are sent to the standby.
    pub const MIRRORED_BYTES: Rate = Rate { burst: 4 << 20, per_second: 1 << 20 };
    /// Half-open IKE SAs. Beyond this, only an address with fewer than `HALF_OPEN_ASSURED` gets another.
    pub const HALF_OPEN: u64 = 4_096;
    pub const HALF_OPEN_ASSURED: u64 = 8;
    /// The unproven sources together must leave this many times their own use free. Cookies are required beyond that.
    pub const UNPROVEN_WORK_RESERVE: u64 = 8;
    pub const UNPROVEN_HALF_OPEN_RESERVE: u64 = 3;
    /// The further work that they get for a rare burst of logins, because Android 11 cannot return a cookie. A flood gets it once.
    pub const UNPROVEN_BURST_US: Rate = Rate { burst: 600_000, per_second: 2_000 };
    /// An attempt that has begun continues until its source has used this percentage of the free work. A new one needs
    /// less than 100.
    pub const CONTINUATION_PERCENT: u64 = 300;
    /// The same for the request that begins EAP.
    pub const BEGIN_EAP_PERCENT: u64 = 120;
}

/// Estimates of CPU time, in microseconds. `Group::cost_us` has those of key exchanges.
pub mod work {
    pub const MESSAGE_US: u64 = 100;
    /// The verification of a peer's certificate.
    pub const CERTIFICATE_US: u64 = 500;
    /// The commits of a login and of the removal of the IKE SA that it replaces, on all nodes.
    pub const LOGIN_US: u64 = 10_000;

    /// Returns the cost of a message. A long one has many proposals or selectors to compare.
    pub fn of_message(len: usize) -> u64 {
        MESSAGE_US + (len * len / 16_384) as u64
    }

    /// Returns the cost of our signature of `len` bytes. That of RSA is cubic in the length of the key.
    pub fn of_signature(len: usize) -> u64 {
        (len as u64).pow(3) / 16_384
    }

    /// Returns what an RSA signature with SHA-1 costs beyond `of_signature`. It is a full exponentiation in the library
    /// of the MODP groups, so the factor comes from scaling `Group::cost_us` to an exponent of `len` bytes.
    pub fn sha1_surcharge(len: usize) -> u64 {
        8 * of_signature(len)
    }
}

/// The repeated responses of one IKE SA. A peer retransmits about once a second at first.
pub const RESENDS: Rate = Rate { burst: 16, per_second: 4 };
/// The same for all deleted IKE SAs of a segment.
pub const RESENDS_OF_DELETED: Rate = Rate { burst: 64, per_second: 16 };
/// The repeated responses of a half-open SA to another address than that of its IKE_SA_INIT.
pub const RESENDS_TO_UNPROVEN_MAX: u8 = 3;

/// The lifetime of a half-open IKE SA.
pub const HALF_OPEN_MS: u64 = 30_000;

/// The longest lifetime of a half-open IKE SA, including the time for which it waits for RADIUS servers.
pub const HALF_OPEN_MS_MAX: u64 = 180_000;

/// The longest timeout of a RADIUS server, which may wait for a user to confirm a second factor.
pub const RADIUS_TIMEOUT_MS_MAX: u64 = 120_000;

/// The longest timeout of a RADIUS request that does not wait for a user.
pub const RADIUS_UNATTENDED_TIMEOUT_MS_MAX: u64 = 15_000;

/// Split DNS domains sent to a client.
pub const DOMAINS_MAX: usize = 32;

/// Addresses of one kind (INTERNAL_IP4_ADDRESS, INTERNAL_IP6_ADDRESS) that one client gets.
pub const ADDRESSES_PER_FAMILY: usize = 1;

/// Immediate retries of an IKE_AUTH decision whose inner address was concurrently leased to another client.
pub const AUTH_RETRIES_MAX: u32 = 16;

/// Traffic selectors per side of a Child SA. The count in a TS payload is one octet (RFC 7296, 3.13).
pub const SELECTORS_PER_SIDE: usize = 255;

/// The prefixes into which the selectors that a peer has chosen may split, over the live Child SAs of an IKE SA; and the
/// most that rekeys and ended Child SAs can make of it. Selectors that the configuration lists do not count.
pub const CHOSEN_PREFIXES_MAX: usize = 2_048;
pub const CHOSEN_PREFIXES_WITH_REKEYS_MAX: usize = 6 * CHOSEN_PREFIXES_MAX;

/// Pairs of a requested and an allowed selector that overlap in part, on one side of a request.
pub const SELECTOR_OVERLAPS_MAX: usize = 2_048;

/// Networks that a client is sent in INTERNAL_IP4_SUBNET and INTERNAL_IP6_SUBNET attributes.
pub const SUBNETS_MAX: usize = 512;

/// Name servers of one pool.
pub const DNS_SERVERS_MAX: usize = 64;

/// Time between two Deletes in one segment for SAs that the configuration no longer admits: 1,024 a second in a cluster.
pub const DELETE_INTERVAL_MS: u64 = 250;

/// How long the response to the request that deleted an IKE SA is kept for retransmissions.
pub const TOMBSTONE_MS: u64 = 60_000;

/// Unprotected INVALID_IKE_SPI notifies in one second and segment.
pub const STRAY_REPLIES_PER_SECOND: u32 = 4;

/// Messages per IKE SA that may wait for a pending commit: one request and one response.
pub const WAITING_PER_IKE_SA: usize = 2;

/// The average time between two liveness checks of one segment, and the checks that it may send at once. Before
/// cluster version 3 each takes two log entries, so 100,000 idle tunnels would otherwise saturate the log.
pub const LIVENESS_SPACING_MS: u64 = 500;
pub const LIVENESS_BURST: u64 = 16;
/// How often one liveness check may be postponed for that limit, each time by at most its `dpd` interval.
pub const LIVENESS_DEFERRALS_MAX: u8 = 7;
/// From cluster version 3: the longest spacing of checks that are due together, and the granularity of their timers.
pub const LIVENESS_BATCHED_SPACING_MS: u64 = 40;
pub const LIVENESS_TICK_MS: u64 = 250;
/// The first postponement of a check while the log is congested.
pub const LIVENESS_PAUSE_MIN_MS: u64 = 500;

/// The retransmission schedule: first interval, backoff in percent, and tries. About 75 s in total.
pub const RETRANSMIT_FIRST_MS: u64 = 1_000;
pub const RETRANSMIT_PERCENT: u64 = 180;
pub const RETRANSMIT_TRIES: u32 = 6;
/// A further try precedes the end of that time by this much.
pub const RETRANSMIT_LAST_MS: u64 = 2_000;

/// The tries with a MOBIKE peer, which may be changing its address. About 7 minutes in total.
//= IK-105
pub const RETRANSMIT_TRIES_MOBIKE: u32 = 9;

/// The delay before retrying a failed locally initiated connection. It doubles with each failure up to
/// `START_WAIT_MS_MAX`, minus a random jitter of up to a quarter.
pub const START_WAIT_MS: u64 = 1_000;
pub const START_WAIT_MS_MAX: u64 = 30_000;
/// The maximum after an unanswered attempt, so that less than 15 s pass between two requests to a silent peer.
pub const START_WAIT_SILENT_MS_MAX: u64 = 4_000;

/// A connection with `start` initiates beside an IKE SA after this many retransmissions of a request, and this wait for
/// the response to the last. About 8 s in total.
pub const UNRESPONSIVE_TRIES: u32 = 3;
pub const UNRESPONSIVE_WAIT_MS: u64 = 2_000;

/// The liveness check of an IKE SA that a login may have made obsolete.
pub mod short_check {
    /// The IKE SAs that one login has checked, unless its connection permits a site more.
    pub const PER_LOGIN: usize = 16;
    /// A peer that is heard within this time is not checked, which also limits the rate of its checks.
    pub const WAIT_MS: u64 = 500;
    /// The retransmissions of such a check, and the longest wait for a response. Under 6 s in all: Android retries after 8 s, and then only after 38 s.
    pub const TRIES: u32 = 2;
    pub const WAIT_MS_MAX: u64 = 2_000;
}

/// A tunnel is reported when it has carried ESP in one direction only for this long, and at this many samples.
pub mod one_way {
    pub const DURATION_MS: u64 = 5_000;
    pub const SAMPLES: u32 = 3;
}

/// The time that the peer has to request a missing Child SA itself, on an IKE SA that it has opened.
pub const CHILD_GRACE_MS: u64 = 2_000;
/// A Child SA that exists this long after our request counts as successful, and is requested again without backoff.
pub const CHILD_STABLE_MS: u64 = 2_000;

/// Retransmissions of an IKE_SA_INIT request, about 20 s in total, so that a recovered peer is retried soon.
pub const START_TRIES: u32 = 4;

/// The interval for checking whether a locally initiated connection is up.
pub const START_POLL_INTERVAL_MS: u64 = 1_000;

/// The interval between NAT keepalives: the default of RFC 3948, 4.
pub const KEEPALIVE_INTERVAL_MS: u64 = 20_000;

/// How long an attempt waits for the lookups of its names. It then uses the addresses that are known.
pub const LOOKUP_WAIT_MS: u64 = 15_000;

/// The interval at which a waiting attempt checks its lookups.
pub const LOOKUP_POLL_MS: u64 = 50;

/// A connection that has been up this long counts as successful and is restarted without delay.
pub const START_STABLE_MS: u64 = 10_000;

/// Retries of one IKE_SA_INIT with a cookie or another group.
pub const START_ROUNDS_MAX: u32 = 6;

/// A peer that connects this soon after a locally initiated SA is treated as a simultaneous initiation, not as a
/// reconnect. Longer than three retransmissions take.
pub const SIMULTANEOUS_START_MS: u64 = 10_000;

/// A site's new IKE SA does not replace those that it has opened from the same address within this time, up to this many.
pub const REOPEN_MS: u64 = 60_000;
pub const REOPENED_MAX: usize = 3;

/// The shortest authentication lifetime. A peer that announces less cannot make us reauthenticate more often.
pub const AUTH_LIFETIME_MS_MIN: u64 = 10_000;

/// The bounds of the margin, a tenth of the authentication lifetime, by which we reauthenticate early and delete late.
pub const REAUTH_MARGIN_MS_MIN: u64 = 3_000;
pub const REAUTH_MARGIN_MS_MAX: u64 = 600_000;

/// How long the old IKE SA receives packets after our reauthentication.
pub const REAUTH_OVERLAP_MS: u64 = 1_000;

/// Additional local addresses announced to a peer.
pub const ADDITIONAL_ADDRESSES_MAX: usize = 8;

/// Limits on moving peers to another node or gateway. Rates are per segment.
pub mod relocation {
    /// Address updates that move a peer: this many at once, and then one per interval.
    pub const MOVE_BURST: u64 = 8;
    pub const MOVE_SPACING_MS: u64 = 20;
    /// The interval between redirects of established peers, and between updates that only change the address list.
    pub const BACKGROUND_SPACING_MS: u64 = 100;
    /// Retransmissions of an address update from the new address alone. The next also uses the old one.
    pub const DIRECT_TRIES: u32 = 1;
    /// A new owner waits this long before it moves or deletes the IKE SAs of a service address that it lacks.
    pub const GONE_GRACE_MS: u64 = 10_000;
    /// Half-open IKE SAs at which new peers are redirected to another node.
    pub const HALF_OPEN_BEFORE_REDIRECT: usize = 16;
    /// Redirects that a connection follows in one period (RFC 5685, 7).
    pub const REDIRECTS_MAX: usize = 5;
    pub const REDIRECT_PERIOD_MS: u64 = 300_000;
}

/// After TEMPORARY_FAILURE a return routability check waits this long. The tunnel may have no traffic until it succeeds.
pub const ROUTABILITY_RETRY_MS: u64 = 500;

/// The longest time over which the rekeys are spread that a shorter interval has made overdue.
pub const OVERDUE_SPREAD_MS_MAX: u64 = 600_000;

/// After TEMPORARY_FAILURE a rekey waits this long (RFC 7296, 2.25).
pub const TEMPORARY_FAILURE_WAIT_MS: u64 = 5_000;

/// Immediate repeats of one CREATE_CHILD_SA request with another key exchange group. A correct peer needs at most two.
pub const KE_RETRIES_MAX: u8 = 3;

/// How long a pending SA waits for the peer's next additional key exchange (RFC 9370, 2.2.4).
pub const FOLLOW_UP_MS: u64 = 20_000;

/// The recovery of stale SAs after a discontinuity (`ike::recovery`).
pub mod recovery {
    /// IKE SAs of one segment that wait for a commit or a first response at the same time. All segments
    /// share one log: with more, a saturated cluster responds later than `RETRANSMIT_FIRST_MS`.
    pub const CONCURRENT_MAX: usize = 2;
    /// No further peer is probed while this many recoveries of a segment are in progress or wait for their turn.
    pub const BACKLOG_MAX: usize = 8;
    /// Message IDs that the first rounds of probes cover. The last one is about 34 hours of DPD every 30 s.
    pub const WIDTHS: [u32; 4] = [2, 32, 256, 4_096];
    /// From this many IKE SAs in a segment, silence more likely means congestion than a wrong ID. `NARROW_ROUNDS` of
    /// `NARROW_WIDTH` then precede each wider round, until a peer is found `GAP_MIN` IDs ahead of its record.
    pub const CROWDED_FROM: usize = 8;
    pub const NARROW_ROUNDS: u32 = 4;
    pub const NARROW_WIDTH: u32 = 4;
    pub const GAP_MIN: u32 = 8;
    /// The longest pause between two rounds.
    pub const PAUSE_MS: u64 = 5_000;
    /// Probes that are sent at once.
    pub const PROBE_BATCH: u32 = 32;
    /// The average time between two probes of one segment.
    pub const PROBE_INTERVAL_MS: u64 = 3;
    /// The pause after the first probes of an IKE SA. It limits how many more are probed before the responses arrive.
    pub const START_INTERVAL_MS: u64 = 30;
    /// How long a request waits after a probe with the next ID, which it must not overtake.
    pub const REORDER_MS: u64 = 250;
    /// The longest pause between two retransmissions of a request.
    pub const RETRANSMIT_MAX_MS: u64 = 3_000;
    /// Retransmissions of a request before higher message IDs are probed again.
    pub const QUIET_TRIES: u32 = 2;
    /// The lowest IDs of a search whose probes are kept for retransmission.
    pub const KEPT_PROBES: u32 = 8;
    /// Retransmissions of a request before the next ID is probed, which makes the peer discard its response.
    pub const PROTECTED_TRIES: u32 = 16;
    /// How long a silent peer is probed. Switches and uplinks may return minutes after a power cut.
    pub const TIMEOUT_MS: u64 = 600_000;
    /// The probe timeout for a locally initiated connection: long enough for each of `WIDTHS`.
    pub const INITIATOR_TIMEOUT_MS: u64 = 20_000;
    /// How long a silent peer is still probed after the queue has last taken its turn.
    pub const EXTENSION_MS: u64 = 60_000;
    /// How long Deletes are sent for a stale IKE SA that is replaced or closing.
    pub const CLOSING_TIMEOUT_MS: u64 = 10_000;
    /// The wait after a refused commit or request.
    pub const RETRY_MS: u64 = 1_000;
    /// Refused rekeys after which a stale IKE SA is deleted.
    pub const IKE_REFUSALS_MAX: u32 = 5;
    /// The wait after each. Waiting longer does not help: the peer refuses because of a request of its own, which we drop.
    pub const IKE_REFUSAL_PAUSE_MS: u64 = 250;
    /// Requests to replace one stale Child SA after which it is deleted.
    pub const CHILD_REQUESTS_MAX: u32 = 10;
}

/// Octets of an IKE message. Peers with long certificate chains and no fragmentation stay below 12,000.
//= IK-1
pub const IKE_MESSAGE_LEN_MAX: usize = 16_384;
/// Payloads of one chain. A Windows client sends about 20, strongSwan with every extension about 30.
pub const PAYLOADS_MAX: usize = 64;
/// Proposals of one SA payload.
pub const PROPOSALS_MAX: usize = 64;
/// Transforms of one proposal. strongSwan's widest default has about 60.
pub const TRANSFORMS_MAX: usize = 128;
/// Attributes of one transform; only one is defined.
pub const TRANSFORM_ATTRIBUTES_MAX: usize = 4;
/// Attributes of one configuration payload.
pub const CONFIG_ATTRIBUTES_MAX: usize = 640;
/// SPIs in one Delete payload.
pub const DELETE_SPIS_MAX: usize = 1024;
/// Octets of an identity: a distinguished name is the longest one.
pub const IDENTITY_LEN_MAX: usize = 1024;
/// Octets of an MS-CHAPv2 user name: the Windows maximum (RFC 2759, 4).
pub const USER_NAME_LEN_MAX: usize = 256;
/// CoA-Requests for one session with the same Event-Timestamp.
pub const COAS_PER_SECOND_MAX: usize = 16;
/// Groups of one managed user, and the bytes of a group's name.
pub const USER_GROUPS_MAX: usize = 32;
pub const USER_GROUP_LEN_MAX: usize = 64;
/// Octets of an unauthenticated IKE_AUTH request that are stored until EAP completes. Clients need about 500. A client
/// may also repeat the configured traffic selectors, so `SELECTOR_LEN_MAX` is added for each that TSi and TSr can hold.
pub const EAP_STORED_REQUEST_LEN_MAX: usize = 4_096;
/// Octets of an IPv6 traffic selector (RFC 7296, 3.13.1).
pub const SELECTOR_LEN_MAX: usize = 40;
/// Messages of one IKE_AUTH with EAP. Certificates in small fragments take about 30.
pub const EAP_ROUNDS_MAX: u32 = 100;
/// Octets that a peer may send in EAP-TLS. Its certificate chain takes 2,000 to 8,000.
pub const EAP_TLS_LEN_MAX: usize = 16_384;
/// Octets of TLS data per outbound message. With all headers, this fits the minimum IPv6 MTU.
pub const EAP_TLS_FRAGMENT_LEN: usize = 1_024;
/// Octets of TLS data stored per segment. Beyond this, a handshake of the source with the most is evicted.
pub const EAP_TLS_PER_SEGMENT: usize = 1 << 20;
/// Bytes of a session's RADIUS Class attributes, with their headers. More might not fit into an accounting request.
pub const CLASSES_LEN_MAX: usize = 3_072;
/// The Class attributes that count in a revision of cluster version 1 or 2.
pub const CLASSES_BEFORE_V3: usize = 4;
/// The networks of all access rules, each counted once for each group of its rule.
pub const ACCESS_ENTRIES_MAX: usize = 100_000;
/// The destinations of denied packets that a Child SA remembers.
pub const DENIED_DESTINATIONS: usize = 4;
/// IKE SAs per segment that are closed at a time because their certificates are no longer valid. One CRL may revoke
/// many, and each costs a commit and a message.
pub const TERMINATE_BATCH_MAX: usize = 4;
/// Certificates processed per message. Every implementation must accept four.
pub const CERTIFICATES_MAX: usize = 8;
/// IKE_AUTH messages that wait for a CRL, in one segment. Further ones are dropped, and the peer retransmits them.
pub const CRL_WAITS_MAX: usize = 32;
/// CAs announced to an unauthenticated peer. Their hashes must fit in IKE_SA_INIT.
pub const CERTREQ_CAS_MAX: usize = 24;
/// Fragments per message. Windows has been seen to send 29.
pub const FRAGMENTS_MAX: u16 = 64;
/// Octets of a reassembled message, without fragment headers.
pub const REASSEMBLED_LEN_MAX: usize = 32_768;
/// Octets of fragments awaiting reassembly per segment. Beyond this, the oldest message is evicted.
pub const REASSEMBLY_PER_SEGMENT: usize = 262_144;
/// The maximum IP packet length of an outbound fragment: the minimum IPv6 MTU.
//= IK-109
pub const FRAGMENT_PACKET_LEN: usize = 1_280;
/// Outbound fragments shrink to match the peer's, but never below what every IPv4 host must accept.
pub const FRAGMENT_PACKET_LEN_MIN: usize = 576;

const _: () = assert!(SUBNETS_MAX + DNS_SERVERS_MAX + DOMAINS_MAX < CONFIG_ATTRIBUTES_MAX);
const _: () = assert!(HALF_OPEN_MS + RADIUS_TIMEOUT_MS_MAX < HALF_OPEN_MS_MAX);
const _: () = assert!(SMALLEST_BLOCK < FIRST_BLOCK && FIRST_BLOCK < LARGEST_BLOCK);
const _: () = assert!(total_timeout_ms(RETRANSMIT_TRIES_MOBIKE) >= crate::spec::MOBIKE_TIMEOUT_MS);
const _: () = assert!(START_WAIT_MS < START_WAIT_MS_MAX);
const _: () = assert!(FIRST_CLAIM < LARGEST_CLAIM);
const _: () = assert!(REASSEMBLED_LEN_MAX < REASSEMBLY_PER_SEGMENT);
const _: () = assert!(EAP_TLS_FRAGMENT_LEN < EAP_TLS_LEN_MAX && 2 * EAP_TLS_LEN_MAX < EAP_TLS_PER_SEGMENT);
const _: () = assert!(FRAGMENT_PACKET_LEN_MIN < FRAGMENT_PACKET_LEN);
const _: () = assert!(LARGEST_BLOCK < (u32::MAX as u64) / 64);
const _: () = assert!(HALF_OPEN_BEFORE_COOKIE < HALF_OPEN_PER_SOURCE);
const _: () =
    assert!(2 * HALF_OPEN_PER_SOURCE < HALF_OPEN_PER_SEGMENT && HALF_OPEN_MIN_AGE_MS < HALF_OPEN_MS);
const _: () =
    assert!(IKE_MESSAGE_LEN_MAX >= crate::spec::MESSAGE_LEN_SHOULD && IKE_MESSAGE_LEN_MAX <= 65_535 - 8);
const _: () = assert!(crate::spec::MESSAGE_LEN_SHOULD >= crate::spec::MESSAGE_LEN_MUST);

/// Returns the total timeout of a request with `tries` retransmissions.
const fn total_timeout_ms(tries: u32) -> u64 {
    let (mut sum, mut wait, mut tried) = (RETRANSMIT_FIRST_MS, RETRANSMIT_FIRST_MS, 0);
    while tried < tries {
        wait = wait * RETRANSMIT_PERCENT / 100;
        sum += wait;
        tried += 1;
    }
    sum
}

/// How long a replaced SA waits for the Delete from the side that rekeyed it, before a local Delete is sent. A peer that has
/// missed our response still needs that SA. strongSwan repeats its request for 90 s.
pub const LEFTOVER_MS: u64 = 100_000;

/// How long the Delete of a superseded IKE SA with several Child SAs waits. A peer that reauthenticates is still creating
/// them on its new IKE SA, and strongSwan 5.9.8 can leave one of those without traffic if the Delete arrives meanwhile.
pub const SUPERSEDED_DELETE_MS: u64 = 3_000;

/// How long an IKE SA stays after it has begun to close, whatever the peer does.
pub const CLOSING_MS: u64 = 80_000;

const _: () = assert!(total_timeout_ms(RETRANSMIT_TRIES) < CLOSING_MS);
