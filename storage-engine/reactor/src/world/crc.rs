//! CRC-32C of whole blocks on x86-64 CPUs with VPCLMULQDQ (docs/design/decisions/0001-crc.md).
//!
//! The `crc32` instruction and carry-less multiplication use different execution units, so each processes half of a
//! block at the same time. The first half is *folded*: multiplying 16 bytes by x^(8d) modulo the polynomial gives a
//! value that can be added to the bytes `d` positions later without changing the CRC. The second half is split into
//! independent `crc32` streams. CRCs are linear, so the partial results are moved to the end of the block and added.
//! All polynomials are bit-reflected.

use std::arch::x86_64::{
    __m256i, _mm_clmulepi64_si128, _mm_crc32_u32, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64,
    _mm256_clmulepi64_epi128, _mm256_extract_epi64, _mm256_loadu_si256, _mm256_setr_epi64x, _mm256_xor_si256,
};

use ashlar_io::BLOCK_BYTES;

/// The Castagnoli polynomial.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Number of vectors, and of streams, in flight. Enough to hide the latency of both instructions.
const WIDTH: usize = 4;

/// Bytes that each vector and each stream consume per round.
const STEP_BYTES: usize = 32;

const ROUNDS: usize = BLOCK_BYTES / 2 / WIDTH / STEP_BYTES;

/// Inputs up to this size are faster without the setup of a general implementation.
const SHORT_BYTES: usize = 32;

/// Returns the factor that moves a 64-bit word by `bytes`: x^(8 × bytes − 33) modulo the polynomial. The multiplication
/// and the position of its product contribute the remaining x^33.
const fn factor(bytes: usize) -> i64 {
    let (mut power, mut exponent) = (1u32 << 31, 8 * bytes - 33);
    while exponent > 0 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent -= 1;
    }
    power as i64
}

/// Continues `crc` over `bytes`. Returns `None` if this CPU or length is not supported.
pub(super) fn append(crc: u32, bytes: &[u8]) -> Option<u32> {
    let is_supported = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    // SAFETY: the CPU has both features.
    if is_supported { unsafe { update(!crc, bytes) }.map(|state| !state) } else { None }
}

#[target_feature(enable = "avx2,vpclmulqdq")]
fn update(state: u32, bytes: &[u8]) -> Option<u32> {
    if let Ok(block) = bytes.try_into() {
        return Some(update_block(state, block));
    }
    let (words, []) = bytes.as_chunks() else { return None };
    let add_word = |state, word: &[u8; 4]| _mm_crc32_u32(state, u32::from_le_bytes(*word));
    (bytes.len() <= SHORT_BYTES).then(|| words.iter().fold(state, add_word))
}

/// Moves `vector` by `BYTES` and adds it to `later`.
#[inline]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn fold<const BYTES: usize>(vector: __m256i, later: __m256i) -> __m256i {
    let (low, high) = const { (factor(BYTES + 8), factor(BYTES)) };
    let factors = _mm256_setr_epi64x(low, high, low, high);
    let sum = _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x00>(vector, factors), later);
    _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x11>(vector, factors), sum)
}

#[inline]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn update_block(state: u32, block: &[u8; BLOCK_BYTES]) -> u32 {
    let (folded, streamed) = block.as_chunks::<STEP_BYTES>().0.split_at(ROUNDS * WIDTH);
    // SAFETY: a step has the size of a vector, and the load needs no alignment.
    let load = |step: usize| unsafe { _mm256_loadu_si256(folded[step].as_ptr().cast()) };
    let first = _mm256_xor_si256(load(0), _mm256_setr_epi64x(state.into(), 0, 0, 0));
    let (mut vectors, mut streams) = ([first, load(1), load(2), load(3)], [0; WIDTH]);
    for round in 0..ROUNDS {
        for index in 0..WIDTH {
            if round > 0 {
                vectors[index] = fold::<{ WIDTH * STEP_BYTES }>(vectors[index], load(round * WIDTH + index));
            }
            for word in streamed[index * ROUNDS + round].as_chunks().0 {
                streams[index] = _mm_crc32_u64(streams[index], u64::from_le_bytes(*word));
            }
        }
    }
    let [a, b, c, d] = vectors;
    let rest = fold::<{ 2 * STEP_BYTES }>(fold::<STEP_BYTES>(a, b), fold::<STEP_BYTES>(c, d));
    let mut state = _mm_crc32_u64(0, _mm256_extract_epi64::<0>(rest) as u64);
    state = _mm_crc32_u64(state, _mm256_extract_epi64::<1>(rest) as u64);
    state = _mm_crc32_u64(state, _mm256_extract_epi64::<2>(rest) as u64);
    state = _mm_crc32_u64(state, _mm256_extract_epi64::<3>(rest) as u64);
    let one_stream = _mm_cvtsi64_si128(const { factor(ROUNDS * STEP_BYTES) });
    for stream in streams {
        let moved = _mm_clmulepi64_si128::<0x00>(_mm_cvtsi64_si128(state as i64), one_stream);
        state = _mm_crc32_u64(0, _mm_cvtsi128_si64(moved) as u64) ^ stream;
    }
    state as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both functions are affine in their input, so agreement on zero and on every single bit implies it everywhere.
    #[test]
    fn matches_the_library_for_every_input_bit() {
        if append(0, &[]).is_none() {
            return eprintln!("skipped: this CPU has no VPCLMULQDQ");
        }
        let check =
            |crc, bytes: &[u8]| assert_eq!(append(crc, bytes), Some(crc32c::crc32c_append(crc, bytes)));
        let mut memory = [0; BLOCK_BYTES + 1];
        for len in [4, 8, 16, BLOCK_BYTES] {
            let bytes = &mut memory[1..=len];
            check(0, bytes);
            (0..32).for_each(|bit| check(1 << bit, bytes));
            for bit in 0..len * 8 {
                bytes[bit / 8] = 1 << (bit % 8);
                check(0, bytes);
                bytes[bit / 8] = 0;
            }
        }
        assert_eq!([3, 512, BLOCK_BYTES + 1].map(|len| append(0, &memory[..len])), [None; 3]);
    }
}
