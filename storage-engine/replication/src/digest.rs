//! Content hashes, used to verify that two replicas hold identical data (PROTOCOL R5).

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, ExtentIndex};

use crate::peer::{Peer, PeerError, Scope};
use crate::runs::{chunks, max_read_blocks};

/// BLAKE3 hash of a block range, truncated to 128 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest(pub(crate) [u8; 16]);

/// Computes the digest of `blocks` by reading them from a local peer.
pub(crate) async fn compute<W, P>(
    peer: &P,
    scope: Scope,
    extent: ExtentIndex,
    blocks: Blocks,
) -> Result<Digest, PeerError>
where
    W: World,
    P: Peer<W>,
{
    const ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut hasher = blake3::Hasher::new();
    for chunk in chunks(blocks, max_read_blocks::<W>()) {
        match peer.read_internal(scope.clone(), extent, chunk).await? {
            ReadData::Zeroes => {
                for _ in 0..chunk.count() {
                    hasher.update(&ZEROES);
                }
            }
            ReadData::Buffer(buffer) => {
                assert_eq!(
                    buffer.len(),
                    chunk.count() as usize * BLOCK_BYTES,
                    "a digest covers every byte of its blocks"
                );
                hasher.update(&buffer);
            }
        }
    }
    let mut truncated = [0; 16];
    hasher.finalize_xof().fill(&mut truncated);
    Ok(Digest(truncated))
}
