//! Unmaps the pages of the program that only its start has needed.
//!
//! One binary holds all roles. Loading it and parsing its arguments touch about 13 MiB of it, which then count as the
//! process's resident memory and as in use. Unmapped, they stay in the page cache until the kernel needs the memory.
//!
//! Invariant: only pages that equal the file's are unmapped, so a later access finds the same bytes.

use rustix::mm::{Advice, madvise};
use std::ops::Range;

/// An entry of `/proc/PID/smaps`.
struct Mapping<'a> {
    addresses: Range<usize>,
    is_writable: bool,
    /// The file's device and inode. The inode is 0 if there is no file.
    file: (&'a str, &'a str),
    /// Some pages are private copies, in memory or in swap: relocations, or a debugger's breakpoints.
    has_copies: bool,
}

/// Unmaps the program's code and constants. What is still in use comes back with a page fault for each 64 KiB.
pub fn release_program_pages() {
    // Without `/proc`, the pages stay mapped.
    let Ok(smaps) = std::fs::read("/proc/self/smaps") else { return };
    let code = release_program_pages as fn() as usize;
    for range in unchanged_ranges(&String::from_utf8_lossy(&smaps), code) {
        // SAFETY: the range maps the running program's file, which stays mapped and cannot be written. It is read-only
        // and has no private copies, so the kernel maps the same bytes again at the next access.
        let _ = unsafe { madvise(range.start as *mut _, range.len(), Advice::LinuxDontNeed) };
    }
}

/// The read-only mappings without private copies, of the file that is mapped at `address`.
fn unchanged_ranges(smaps: &str, address: usize) -> Vec<Range<usize>> {
    let mut mappings: Vec<Mapping<'_>> = Vec::new();
    for line in smaps.lines() {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        match (&words[..], mappings.last_mut()) {
            (["Anonymous:" | "Swap:", kib, ..], Some(last)) => last.has_copies |= *kib != "0",
            (words, _) => mappings.extend(parse_heading(words)),
        }
    }
    let program = mappings.iter().find(|mapping| mapping.addresses.contains(&address)).map(|mapping| mapping.file);
    let Some(program) = program.filter(|(_, inode)| *inode != "0") else { return Vec::new() };
    mappings.retain(|mapping| mapping.file == program && !mapping.is_writable && !mapping.has_copies);
    mappings.into_iter().map(|mapping| mapping.addresses).collect()
}

fn parse_heading<'a>(words: &[&'a str]) -> Option<Mapping<'a>> {
    let &[addresses, permissions, _offset, device, inode, ..] = words else { return None };
    let (start, end) = addresses.split_once('-')?;
    let addresses = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
    Some(Mapping { addresses, is_writable: permissions.contains('w'), file: (device, inode), has_copies: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn only_the_programs_unchanged_pages_are_chosen() {
        let smaps = "1000-2000 r--p 0 fe:00 7 /a b\nAnonymous: 0 kB\nSwap: 0 kB\nVmFlags: rd mr mw me sd\n\
            2000-3000 r-xp 0 fe:00 7 /a b\nAnonymous: 0 kB\n\
            3000-4000 r--p 0 fe:00 7 /a b\nAnonymous: 4 kB\nSwap: 0 kB\n\
            4000-5000 r--p 0 fe:00 7 /a b\nAnonymous: 0 kB\nSwap: 4 kB\n\
            5000-6000 rw-p 0 fe:00 7 /a b\nAnonymous: 0 kB\n\
            6000-7000 r-xp 0 fe:00 8 /libc\nAnonymous: 0 kB\n\
            7000-8000 r-xp 0 00:00 0\nAnonymous: 0 kB\n";
        assert_eq!(unchanged_ranges(smaps, 0x2800), [0x1000..0x2000, 0x2000..0x3000]);
        assert!(unchanged_ranges(smaps, 0x7800).is_empty(), "code without a file cannot be read again");
    }

    #[test]
    fn a_constant_is_unmapped_and_comes_back() {
        // Large enough that no fault on a neighbour maps its middle.
        static CONSTANT: [u8; 5 << 20] = [7; 5 << 20];
        let middle = &CONSTANT[CONSTANT.len() / 2];
        let said = std::process::Command::new("getconf").arg("PAGESIZE").output().expect("it runs").stdout;
        let page_bytes: usize = String::from_utf8_lossy(&said).trim().parse().expect("a number");
        let is_mapped = || {
            let page = std::ptr::from_ref(middle) as usize / page_bytes;
            let mut entry = [0; 8];
            let pagemap = std::fs::File::open("/proc/self/pagemap").expect("opened");
            pagemap.read_exact_at(&mut entry, page as u64 * 8).expect("read");
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        assert_eq!(*std::hint::black_box(middle), 7);
        release_program_pages();
        assert!(!is_mapped());
        assert_eq!(*std::hint::black_box(middle), 7);
    }
}
