//! CRC-32C of whole blocks on x86-64 CPUs with AVX2 and carry-less multiplication (docs/design/decisions/0001-crc.md).
//!
//! The `crc32` instruction and carry-less multiplication use different execution units, so each processes half of a
//! block at the same time. The first half is *folded*: multiplying 16 bytes by x^(8d) modulo the polynomial gives a
//! value that can be added to the bytes `d` positions later without changing the CRC. The second half is split into
//! independent `crc32` streams. CRCs are linear, so the partial results are moved to the end of the block and added.
//! All polynomials are bit-reflected.

use std::arch::x86_64::{
    __m128i, __m256i, _mm_clmulepi64_si128, _mm_crc32_u32, _mm_crc32_u64, _mm_cvtsi64_si128,
    _mm_cvtsi128_si64, _mm_set_epi64x, _mm_xor_si128, _mm256_clmulepi64_epi128, _mm256_setr_epi64x,
    _mm256_xor_si256,
};
use std::mem::transmute;

use ashlar_io::BLOCK_BYTES;

/// The Castagnoli polynomial.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Number of vectors, and of streams, in flight. Enough to hide the latency of both instructions.
const WIDTH: usize = 4;

/// Bytes that each vector and each stream consume per round.
const STEP_BYTES: usize = 32;

type Step = [u8; STEP_BYTES];

const ROUNDS: usize = BLOCK_BYTES / 2 / WIDTH / STEP_BYTES;

/// Inputs up to this size are faster without the setup of a general implementation.
const SHORT_BYTES: usize = 32;

/// Returns the factor that moves a 64-bit word by `bytes`: x^(8 × bytes − 33) modulo the polynomial. The multiplication
/// and the position of its product contribute the remaining x^33.
const fn factor(bytes: usize) -> i64 {
    let mut power = 1u32 << 31;
    let mut exponent = 8 * bytes - 33;
    while exponent > 0 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent -= 1;
    }
    power as i64
}

/// Returns the factors that move the low and the high word of a 16-byte value by `bytes`.
const fn factors(bytes: usize) -> (i64, i64) {
    (factor(bytes + 8), factor(bytes))
}

/// Continues `crc` over `bytes`. Returns `None` if this CPU or length is not supported.
pub(super) fn append(crc: u32, bytes: &[u8]) -> Option<u32> {
    let state = if has_wide_multiplier() {
        // SAFETY: the CPU has the features.
        unsafe { update_wide(!crc, bytes) }
    } else if has_multiplier() {
        // SAFETY: as above.
        unsafe { update_narrow(!crc, bytes) }
    } else {
        None
    };
    state.map(|state| !state)
}

fn has_multiplier() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("pclmulqdq")
}

fn has_wide_multiplier() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq")
}

/// Multiplies 32 bytes per instruction.
#[target_feature(enable = "avx2,vpclmulqdq")]
fn update_wide(state: u32, bytes: &[u8]) -> Option<u32> {
    // SAFETY: a step has the size of a vector, and any bytes are valid in both.
    let load = |step: Step| unsafe { transmute::<Step, __m256i>(step) };
    let fold = |vector, (low, high), later| {
        let factors = _mm256_setr_epi64x(low, high, low, high);
        let sum = _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x00>(vector, factors), later);
        _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x11>(vector, factors), sum)
    };
    // SAFETY: as above, and this function's features include those of `update`.
    unsafe { update(state, bytes, load, fold, |vector| transmute::<__m256i, Step>(vector)) }
}

/// Multiplies 16 bytes per instruction.
#[target_feature(enable = "avx2,pclmulqdq")]
fn update_narrow(state: u32, bytes: &[u8]) -> Option<u32> {
    // SAFETY: a step has the size of two vectors, and any bytes are valid in both.
    let load = |step: Step| unsafe { transmute::<Step, [__m128i; 2]>(step) };
    let fold_half = |vector, factors, later| {
        let sum = _mm_xor_si128(_mm_clmulepi64_si128::<0x00>(vector, factors), later);
        _mm_xor_si128(_mm_clmulepi64_si128::<0x11>(vector, factors), sum)
    };
    let fold = |[a, b]: [__m128i; 2], (low, high), [later_a, later_b]: [__m128i; 2]| {
        let factors = _mm_set_epi64x(high, low);
        [fold_half(a, factors, later_a), fold_half(b, factors, later_b)]
    };
    // SAFETY: as above, and this function's features include those of `update`.
    unsafe { update(state, bytes, load, fold, |vectors| transmute::<[__m128i; 2], Step>(vectors)) }
}

/// Continues `state` over `bytes`, with `V` as the vector type of a step. `fold` multiplies its first argument by a
/// pair of [`factors`] and adds its last. Always inlined, so that it is compiled with the caller's features.
///
/// # Safety
/// The CPU must have SSE 4.2 and PCLMULQDQ.
#[inline(always)]
unsafe fn update<V: Copy>(
    state: u32,
    bytes: &[u8],
    load: impl Fn(Step) -> V,
    fold: impl Fn(V, (i64, i64), V) -> V,
    store: impl Fn(V) -> Step,
) -> Option<u32> {
    // SAFETY: the intrinsics need only the features that the caller guarantees.
    unsafe {
        let Ok(block) = <&[u8; BLOCK_BYTES]>::try_from(bytes) else {
            let (words, []) = bytes.as_chunks() else { return None };
            if bytes.len() > SHORT_BYTES {
                return None;
            }
            let mut state = state;
            for word in words {
                state = _mm_crc32_u32(state, u32::from_le_bytes(*word));
            }
            return Some(state);
        };
        let (folded, streamed) = block.as_chunks::<STEP_BYTES>().0.split_at(ROUNDS * WIDTH);
        let mut first = folded[0];
        for (byte, state) in first.iter_mut().zip(state.to_le_bytes()) {
            *byte ^= state;
        }
        let mut vectors = [load(first), load(folded[1]), load(folded[2]), load(folded[3])];
        let mut streams = [0; WIDTH];
        for round in 0..ROUNDS {
            for index in 0..WIDTH {
                if round > 0 {
                    let later = load(folded[round * WIDTH + index]);
                    vectors[index] = fold(vectors[index], const { factors(WIDTH * STEP_BYTES) }, later);
                }
                for word in streamed[index * ROUNDS + round].as_chunks().0 {
                    streams[index] = _mm_crc32_u64(streams[index], u64::from_le_bytes(*word));
                }
            }
        }
        let [a, b, c, d] = vectors;
        let one_step = const { factors(STEP_BYTES) };
        let rest = fold(fold(a, one_step, b), const { factors(2 * STEP_BYTES) }, fold(c, one_step, d));
        let mut state = 0;
        for word in store(rest).as_chunks().0 {
            state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
        }
        let one_stream = _mm_cvtsi64_si128(const { factor(ROUNDS * STEP_BYTES) });
        for stream in streams {
            let moved = _mm_clmulepi64_si128::<0x00>(_mm_cvtsi64_si128(state as i64), one_stream);
            state = _mm_crc32_u64(0, _mm_cvtsi128_si64(moved) as u64) ^ stream;
        }
        Some(state as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both functions are affine in their input, so agreement on zero and on every single bit implies it everywhere.
    fn assert_matches_the_library(append: impl Fn(u32, &[u8]) -> Option<u32>) {
        let check =
            |crc, bytes: &[u8]| assert_eq!(append(crc, bytes), Some(crc32c::crc32c_append(crc, bytes)));
        let mut memory = [0; BLOCK_BYTES + 1];
        for len in [4, 8, 16, BLOCK_BYTES] {
            let bytes = &mut memory[1..=len];
            check(0, bytes);
            for bit in 0..32 {
                check(1 << bit, bytes);
            }
            for bit in 0..len * 8 {
                bytes[bit / 8] = 1 << (bit % 8);
                check(0, bytes);
                bytes[bit / 8] = 0;
            }
        }
        assert_eq!([3, 512, BLOCK_BYTES + 1].map(|len| append(0, &memory[..len])), [None; 3]);
    }

    #[test]
    fn matches_the_library_for_every_input_bit() {
        if !has_multiplier() {
            return eprintln!("skipped: this CPU has no AVX2 or no PCLMULQDQ");
        }
        assert_matches_the_library(append);
        if has_wide_multiplier() {
            assert_matches_the_library(|crc, bytes| {
                // SAFETY: the CPU has the features.
                unsafe { update_narrow(!crc, bytes) }.map(|state| !state)
            });
        }
    }
}
