//! EAP-MSCHAPv2 type data (draft-kamath-pppext-eap-mschapv2, 2).
//!
//! ```text
//!   code (1) | ID (1) | length (2), from the code on | data
//!                                                       challenge         16 | challenge | name
//!                                                       response          49 | peer challenge | 8 zeros | NT response | 0 | name
//!                                                       success, failure  text
//! ```
//!
//! The peer acknowledges success or failure with the code alone.

use crypto::mschapv2::{CHALLENGE_LEN, NT_RESPONSE_LEN};

use super::error::Malformed;
use super::reader::Reader;
use super::registry::MsChapCode;
use crate::limits::USER_NAME_LEN_MAX;

const HEADER_LEN: usize = 4;
const RESERVED_LEN: usize = 8;
/// The Value-Size of a response.
const RESPONSE_LEN: u8 = (CHALLENGE_LEN + RESERVED_LEN + NT_RESPONSE_LEN + 1) as u8;

/// A message from the authenticator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Challenge {
        id: u8,
        challenge: [u8; CHALLENGE_LEN],
        /// The authenticator's name.
        name: Vec<u8>,
    },
    /// `S=…`, the authenticator response, and `M=…`, a human-readable message.
    Success { id: u8, text: Vec<u8> },
    /// `E=691` and more (RFC 2759, 6).
    Failure { id: u8, text: Vec<u8> },
}

/// A message from the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    Challenge(ChallengeResponse),
    Success,
    Failure,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChallengeResponse {
    /// The ID of the challenge.
    pub id: u8,
    pub peer_challenge: [u8; CHALLENGE_LEN],
    pub nt_response: [u8; NT_RESPONSE_LEN],
    /// The user name, with an optional Windows domain prefix: `CORP\anna`.
    pub name: Vec<u8>,
}

impl Request {
    pub fn parse(content: &[u8]) -> Result<Request, Malformed> {
        let mut reader = Reader::new(content);
        let (code, id) = parse_header(&mut reader)?;
        match code {
            MsChapCode::CHALLENGE => {
                if usize::from(reader.u8()?) != CHALLENGE_LEN {
                    return Err(Malformed("invalid challenge length"));
                }
                Ok(Request::Challenge { id, challenge: reader.array()?, name: reader.rest().to_vec() })
            }
            MsChapCode::SUCCESS => Ok(Request::Success { id, text: reader.rest().to_vec() }),
            MsChapCode::FAILURE => Ok(Request::Failure { id, text: reader.rest().to_vec() }),
            _ => Err(Malformed("not an MS-CHAPv2 request")),
        }
    }

    pub fn emit(&self) -> Vec<u8> {
        match self {
            Request::Challenge { id, challenge, name } => {
                let data = [&[CHALLENGE_LEN as u8][..], challenge, name].concat();
                with_header(MsChapCode::CHALLENGE, *id, &data)
            }
            Request::Success { id, text } => with_header(MsChapCode::SUCCESS, *id, text),
            Request::Failure { id, text } => with_header(MsChapCode::FAILURE, *id, text),
        }
    }
}

impl Response {
    pub fn parse(content: &[u8]) -> Result<Response, Malformed> {
        let mut reader = Reader::new(content);
        match content.first().copied().map(MsChapCode) {
            // Some peers send more than the code; the rest is ignored.
            Some(MsChapCode::SUCCESS) => return Ok(Response::Success),
            Some(MsChapCode::FAILURE) => return Ok(Response::Failure),
            _ => {}
        }
        let (code, id) = parse_header(&mut reader)?;
        if code != MsChapCode::RESPONSE {
            return Err(Malformed("not an MS-CHAPv2 response"));
        }
        if reader.u8()? != RESPONSE_LEN {
            return Err(Malformed("invalid response length"));
        }
        let peer_challenge = reader.array()?;
        reader.take(RESERVED_LEN)?;
        let nt_response = reader.array()?;
        reader.u8()?;
        let name = reader.rest().to_vec();
        if name.len() > USER_NAME_LEN_MAX {
            return Err(Malformed("user name too long"));
        }
        Ok(Response::Challenge(ChallengeResponse { id, peer_challenge, nt_response, name }))
    }

    pub fn emit(&self) -> Vec<u8> {
        match self {
            Response::Challenge(ChallengeResponse { id, peer_challenge, nt_response, name }) => {
                let data = [&[RESPONSE_LEN][..], peer_challenge, &[0; RESERVED_LEN], nt_response, &[0], name]
                    .concat();
                with_header(MsChapCode::RESPONSE, *id, &data)
            }
            Response::Success => vec![MsChapCode::SUCCESS.0],
            Response::Failure => vec![MsChapCode::FAILURE.0],
        }
    }
}

impl ChallengeResponse {
    /// Returns the user name without the domain, which is not hashed (RFC 2759, 4).
    pub fn user(&self) -> &[u8] {
        let start = self.name.iter().position(|&octet| octet == b'\\').map_or(0, |at| at + 1);
        &self.name[start..]
    }
}

/// Reads code and ID. The length duplicates EAP's and is ignored, because some peers set it incorrectly.
fn parse_header(reader: &mut Reader<'_>) -> Result<(MsChapCode, u8), Malformed> {
    let [code, id] = reader.array()?;
    reader.u16()?;
    Ok((MsChapCode(code), id))
}

fn with_header(code: MsChapCode, id: u8, data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(HEADER_LEN + data.len()).expect("names and texts are far below 64 KiB");
    [&[code.0, id][..], &length.to_be_bytes(), data].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        let name = b"CORP\\anna".to_vec();
        for request in [
            Request::Challenge { id: 7, challenge: [1; CHALLENGE_LEN], name: b"gw".to_vec() },
            Request::Success { id: 7, text: b"S=00 M=x".to_vec() },
            Request::Failure { id: 8, text: b"E=691".to_vec() },
        ] {
            assert_eq!(Request::parse(&request.emit()), Ok(request));
        }
        let answer = ChallengeResponse {
            id: 7,
            peer_challenge: [2; CHALLENGE_LEN],
            nt_response: [3; NT_RESPONSE_LEN],
            name,
        };
        assert_eq!(answer.user(), b"anna");
        for response in [Response::Challenge(answer), Response::Success, Response::Failure] {
            assert_eq!(Response::parse(&response.emit()), Ok(response));
        }
        assert_eq!(Response::parse(&[3, 7, 0, 4]), Ok(Response::Success), "some peers send a full header");
    }

    /// The layout in the draft, which strongSwan also uses.
    #[test]
    fn response_has_expected_layout() {
        let octets = Response::Challenge(ChallengeResponse {
            id: 9,
            peer_challenge: [0xaa; CHALLENGE_LEN],
            nt_response: [0xbb; NT_RESPONSE_LEN],
            name: b"anna".to_vec(),
        })
        .emit();
        assert_eq!(octets.len(), 4 + 1 + 49 + 4);
        assert_eq!(octets[..6], [2, 9, 0, 58, 49, 0xaa]);
        assert_eq!((octets[20], octets[21], octets[28], octets[29]), (0xaa, 0, 0, 0xbb));
        assert_eq!((octets[52], octets[53], octets[54]), (0xbb, 0, b'a'));
    }

    #[test]
    fn truncated_or_malformed_messages_are_rejected() {
        let answer = ChallengeResponse {
            id: 7,
            peer_challenge: [2; CHALLENGE_LEN],
            nt_response: [3; NT_RESPONSE_LEN],
            name: Vec::new(),
        };
        let whole = Response::Challenge(answer.clone()).emit();
        for cut in 0..whole.len() {
            assert!(Response::parse(&whole[..cut]).is_err(), "{cut}");
        }
        let long = ChallengeResponse { name: vec![b'a'; USER_NAME_LEN_MAX + 1], ..answer };
        assert!(Response::parse(&Response::Challenge(long).emit()).is_err());
        for (at, octet) in [(0, 1), (0, 7), (4, 48)] {
            let mut other = whole.clone();
            other[at] = octet;
            assert!(Response::parse(&other).is_err(), "{at} {octet}");
        }
        let challenge = Request::Challenge { id: 1, challenge: [1; CHALLENGE_LEN], name: Vec::new() }.emit();
        for cut in 0..challenge.len() {
            assert!(Request::parse(&challenge[..cut]).is_err(), "{cut}");
        }
        assert!(Request::parse(&whole).is_err());
    }
}
