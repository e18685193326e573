//! `Fingerprint32` of Google's [FarmHash](https://github.com/google/farmhash), with which Temporal selects the workflow ids
//! of a ramp. The crate `farmhash` gives other results for short texts that aren't ASCII.
//!
//! This is a port of `farmhashmk::Hash32`, which has one formula for each range of lengths. The constants only scramble
//! bits, and have no further meaning.

use std::num::Wrapping;

type HashWord = Wrapping<u32>;

const C1: HashWord = Wrapping(0xcc9e_2d51);
const C2: HashWord = Wrapping(0x1b87_3593);

fn rotate(word: HashWord, bits: u32) -> HashWord {
    Wrapping(word.0.rotate_right(bits))
}

fn scramble(word: HashWord) -> HashWord {
    rotate(word * C1, 17) * C2
}

fn step(state: HashWord) -> HashWord {
    rotate(state, 19) * Wrapping(5) + Wrapping(0xe654_6b64)
}

fn mix(state: HashWord, word: HashWord) -> HashWord {
    step(state ^ scramble(word))
}

fn finalize(state: HashWord) -> HashWord {
    let state = (state ^ (state >> 16)) * Wrapping(0x85eb_ca6b);
    let state = (state ^ (state >> 13)) * Wrapping(0xc2b2_ae35);
    state ^ (state >> 16)
}

pub fn fingerprint32(bytes: &[u8]) -> u32 {
    // Reads the four bytes from `start` on as a word.
    let at = |start: usize| {
        Wrapping(u32::from_le_bytes(std::array::from_fn(|index| {
            bytes[start + index]
        })))
    };
    let end = bytes.len();
    let length = Wrapping(bytes.len() as u32);
    let nine = Wrapping(9_u32);
    let hash = match end {
        0..=4 => {
            let mut sum = Wrapping(0_u32);
            let mut state = nine;
            for byte in bytes {
                sum = sum * C1 + Wrapping(i32::from(byte.cast_signed()).cast_unsigned());
                state ^= sum;
            }
            finalize(mix(mix(state, length), sum))
        }
        5..=12 => {
            let seed = length * Wrapping(5);
            let words = [length + at(0), seed + at(end - 4), nine + at((end / 2) & 4)];
            finalize(words.into_iter().fold(seed, mix))
        }
        13..=24 => {
            let a = rotate(at(end / 2 - 4), 12) + at(end - 4);
            let b = rotate(a, 3) + at(end - 8);
            let c = rotate(b + at(end - 4), 12) + at(end / 2);
            let state = mix(at(end / 2) * C1 + length, at(end - 8)) + a;
            finalize(mix(mix(state, at(0)) + b, at(4)) + c)
        }
        _ => {
            let mut h = mix(mix(length, at(end - 4)), at(end - 16));
            let mut g = mix(mix(length * C1, at(end - 8)), at(end - 12));
            let mut f = rotate(length * C1 + scramble(at(end - 20)), 19) + Wrapping(113);
            for start in (0..end - 20).step_by(20) {
                let [a, b, c, d, e] = [0, 4, 8, 12, 16].map(|offset: usize| at(start + offset));
                h = mix(h + a, d) + e;
                g = mix(g + b, c) + a;
                f = mix(f + c, b + e * C1) + d + g;
                g += f;
            }
            let lanes = [g, f].map(|lane| rotate(rotate(lane, 11) * C1, 17) * C1);
            lanes
                .into_iter()
                .fold(h, |state, lane| rotate(step(state + lane), 17) * C1)
        }
    };
    hash.0
}

#[cfg(test)]
mod tests {
    use super::fingerprint32;

    /// The values come from the PyPI package `pyfarmhash`.
    #[test]
    fn each_range_of_lengths_agrees_with_googles_code() {
        assert_eq!(
            ["é1", "abcd"].map(|text| fingerprint32(text.as_bytes())),
            [591_456_158, 2_562_006_677]
        );
        let text = b"order-0123456789".repeat(4);
        let hash = |length: usize| fingerprint32(&text[..length]);
        assert_eq!(
            [0, 5, 8, 12].map(hash),
            [3_696_677_242, 1_747_953_151, 3_597_042_592, 3_495_465_483]
        );
        assert_eq!([13, 24].map(hash), [1_704_955_349, 1_716_364_859]);
        assert_eq!(
            [25, 40, 41, 64].map(hash),
            [453_488_014, 903_865_603, 414_219_187, 1_838_768_733]
        );
    }
}
