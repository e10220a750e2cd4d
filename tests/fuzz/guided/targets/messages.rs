//! Fuzzes the decoders of `network::MESSAGES`. The first byte selects one.

#![no_main]

#[expect(dead_code, reason = "the other target uses the other table")]
#[path = "../../network.rs"]
mod network;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Some((selector, bytes)) = input.split_first()
        && let Some((_, decode)) = network::MESSAGES.get(usize::from(*selector))
    {
        decode(bytes);
    }
});
