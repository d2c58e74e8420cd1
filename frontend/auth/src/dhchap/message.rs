//! Authentication messages (NVMe Base 2.0 §8.13.4, §8.13.5). Integers are little-endian, and decoding ignores reserved
//! fields and trailing bytes.

/// Buffer size that holds any message. The longest, a Reply with SHA-512 and ffdhe8192, has 1,168 bytes.
pub const MESSAGE_BYTES_MAX: u32 = 4096;

/// AUTH_TYPE and AUTH_ID of each message.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const FAILURE2: [u8; 2] = [0, 0xF0];
const FAILURE1: [u8; 2] = [0, 0xF1];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS1: [u8; 2] = [1, 0x03];
const SUCCESS2: [u8; 2] = [1, 0x04];

/// AuthID of DH-HMAC-CHAP in a protocol descriptor.
const PROTOCOL: u8 = 1;
const DESCRIPTOR_BYTES: usize = 64;
/// Capacity of each of the two identifier lists in a protocol descriptor.
const IDS_MAX: usize = 30;
/// RCODE: the only one defined.
const AUTHENTICATION_FAILURE: u8 = 1;

/// RCODEEX, the explanation in a failure message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Explanation {
    /// A response was wrong. Also stands for explanations that are not defined.
    #[error("wrong or missing key")]
    Failed = 1,
    /// No authentication protocol is acceptable.
    #[error("no common authentication protocol")]
    ProtocolUnusable = 2,
    /// SC_C is not acceptable.
    #[error("secure channel concatenation mismatch")]
    ConcatenationMismatch = 3,
    /// No hash function is acceptable.
    #[error("no common hash function")]
    HashUnusable = 4,
    /// No Diffie-Hellman group is acceptable.
    #[error("no common DH group")]
    GroupUnusable = 5,
    /// A message is malformed.
    #[error("malformed message")]
    IncorrectPayload = 6,
    /// A message is out of sequence.
    #[error("unexpected message")]
    IncorrectMessage = 7,
}

impl Explanation {
    fn from_code(code: u8) -> Self {
        match code {
            2 => Self::ProtocolUnusable,
            3 => Self::ConcatenationMismatch,
            4 => Self::HashUnusable,
            5 => Self::GroupUnusable,
            6 => Self::IncorrectPayload,
            7 => Self::IncorrectMessage,
            _ => Self::Failed,
        }
    }
}

/// The algorithms that a host offers, by identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Offer<'a> {
    pub(super) hashes: &'a [u8],
    pub(super) groups: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Challenge<'a> {
    pub(super) hash: u8,
    pub(super) group: u8,
    /// S1.
    pub(super) sequence: u32,
    /// C1.
    pub(super) challenge: &'a [u8],
    pub(super) public_value: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reply<'a> {
    /// R1.
    pub(super) response: &'a [u8],
    /// S2. Zero if the controller need not answer C2, which then only contributes to a generated PSK.
    pub(super) sequence: u32,
    /// C2, as long as R1.
    pub(super) challenge: Option<&'a [u8]>,
    pub(super) public_value: &'a [u8],
}

/// A message without its transaction ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message<'a> {
    /// SC_C, and the descriptor for DH-HMAC-CHAP if there is one.
    Negotiate {
        secure_channel: u8,
        offer: Option<Offer<'a>>,
    },
    Challenge(Challenge<'a>),
    Reply(Reply<'a>),
    /// HL and R2.
    Success1 {
        length: u8,
        response: Option<&'a [u8]>,
    },
    Success2,
    /// Sent by the controller.
    Failure1(Explanation),
    /// Sent by the host.
    Failure2(Explanation),
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, length: impl Into<usize>) -> Result<&'a [u8], Explanation> {
        self.0.split_off(..length.into()).ok_or(Explanation::IncorrectPayload)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Explanation> {
        self.bytes(N)?.try_into().map_err(|_| Explanation::IncorrectPayload)
    }
}

/// Returns the transaction ID (T_ID) of a message, or 0 if it is too short.
pub(super) fn transaction_id(bytes: &[u8]) -> u16 {
    Reader(bytes).array().map_or(0, |[_, _, _, _, low, high]| u16::from_le_bytes([low, high]))
}

fn flag(value: u8) -> Result<bool, Explanation> {
    match value {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Explanation::IncorrectPayload),
    }
}

fn decode_offer(descriptors: &[u8]) -> Result<Option<Offer<'_>>, Explanation> {
    let mut descriptors = descriptors.as_chunks::<DESCRIPTOR_BYTES>().0.iter();
    let Some(descriptor) = descriptors.find(|descriptor| descriptor[0] == PROTOCOL) else { return Ok(None) };
    let mut reader = Reader(descriptor);
    let [_, _, hash_count, group_count] = reader.array()?;
    let hash_list = reader.bytes(IDS_MAX)?;
    let hashes = Reader(hash_list).bytes(hash_count)?;
    let groups = reader.bytes(group_count)?;
    Ok(Some(Offer { hashes, groups }))
}

impl<'a> Message<'a> {
    pub(super) fn decode(bytes: &'a [u8]) -> Result<Self, Explanation> {
        let mut reader = Reader(bytes);
        // Bytes 6 and 7 depend on the message: SC_C and NAPD in Negotiate, RCODE and RCODEEX in a failure message.
        // In the others, byte 6 is the hash length (HL).
        let [kind, id, _, _, _, _, byte6, byte7] = reader.array()?;
        Ok(match [kind, id] {
            NEGOTIATE => {
                let offer = decode_offer(reader.bytes(usize::from(byte7) * DESCRIPTOR_BYTES)?)?;
                Self::Negotiate { secure_channel: byte6, offer }
            }
            CHALLENGE => {
                let [hash, group] = reader.array()?;
                let value_length = u16::from_le_bytes(reader.array()?);
                let sequence = u32::from_le_bytes(reader.array()?);
                let challenge = reader.bytes(byte6)?;
                let public_value = reader.bytes(value_length)?;
                Self::Challenge(Challenge { hash, group, sequence, challenge, public_value })
            }
            REPLY => {
                let [has_challenge, _] = reader.array()?;
                let value_length = u16::from_le_bytes(reader.array()?);
                let sequence = u32::from_le_bytes(reader.array()?);
                let response = reader.bytes(byte6)?;
                let has_challenge = flag(has_challenge)?;
                // The field is present even if it is not valid.
                let challenge_field = reader.bytes(byte6)?;
                let challenge = has_challenge.then_some(challenge_field);
                Self::Reply(Reply {
                    response,
                    sequence,
                    challenge,
                    public_value: reader.bytes(value_length)?,
                })
            }
            SUCCESS1 => {
                let [has_response, ..] = reader.array::<8>()?;
                let response = if flag(has_response)? { Some(reader.bytes(byte6)?) } else { None };
                Self::Success1 { length: byte6, response }
            }
            SUCCESS2 => Self::Success2,
            FAILURE1 => Self::Failure1(Explanation::from_code(byte7)),
            FAILURE2 => Self::Failure2(Explanation::from_code(byte7)),
            _ => return Err(Explanation::IncorrectMessage),
        })
    }

    pub(super) fn encode(&self, transaction: u16) -> Vec<u8> {
        let message = |kind: [u8; 2], fields: &[&[u8]]| {
            [&kind[..], &[0; 2], &transaction.to_le_bytes(), &fields.concat()].concat()
        };
        let length_of = |value: &[u8]| (value.len() as u16).to_le_bytes();
        match *self {
            Self::Negotiate { secure_channel, offer: None } => message(NEGOTIATE, &[&[secure_channel, 0]]),
            Self::Negotiate { secure_channel, offer: Some(Offer { hashes, groups }) } => {
                let list = |ids: &[u8]| [ids, &[0; IDS_MAX][ids.len()..]].concat();
                let head = [secure_channel, 1, PROTOCOL, 0, hashes.len() as u8, groups.len() as u8];
                message(NEGOTIATE, &[&head, &list(hashes), &list(groups)])
            }
            Self::Challenge(Challenge { hash, group, sequence, challenge, public_value }) => {
                let head = [challenge.len() as u8, 0, hash, group];
                let sequence = sequence.to_le_bytes();
                message(CHALLENGE, &[&head, &length_of(public_value), &sequence, challenge, public_value])
            }
            Self::Reply(Reply { response, sequence, challenge, public_value }) => {
                let head = [response.len() as u8, 0, u8::from(challenge.is_some()), 0];
                let sequence = sequence.to_le_bytes();
                let zeros = vec![0; response.len()];
                let challenge = challenge.unwrap_or(&zeros);
                message(
                    REPLY,
                    &[&head, &length_of(public_value), &sequence, response, challenge, public_value],
                )
            }
            Self::Success1 { length, response } => {
                let head = [length, 0, u8::from(response.is_some())];
                message(SUCCESS1, &[&head, &[0; 7], response.unwrap_or_default()])
            }
            Self::Success2 => message(SUCCESS2, &[&[0; 10]]),
            Self::Failure1(cause) => message(FAILURE1, &[&[AUTHENTICATION_FAILURE, cause as u8]]),
            Self::Failure2(cause) => message(FAILURE2, &[&[AUTHENTICATION_FAILURE, cause as u8]]),
        }
    }
}
