//! Writes MP4 and MOV boxes.

use alloc::vec::Vec;

/// An output buffer that writes integers in big-endian order.
#[derive(Default)]
pub struct BoxWriter(pub Vec<u8>);

impl BoxWriter {
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn u16s(&mut self, words: &[u16]) -> &mut Self {
        words.iter().for_each(|w| self.0.extend_from_slice(&w.to_be_bytes()));
        self
    }

    pub fn u32s(&mut self, words: &[u32]) -> &mut Self {
        words.iter().for_each(|w| self.0.extend_from_slice(&w.to_be_bytes()));
        self
    }

    pub fn u64s(&mut self, words: &[u64]) -> &mut Self {
        words.iter().for_each(|w| self.0.extend_from_slice(&w.to_be_bytes()));
        self
    }

    pub fn boxed(&mut self, name: &[u8; 4], fill: impl FnOnce(&mut BoxWriter)) -> &mut Self {
        let start = self.0.len();
        self.u32s(&[0]).raw(name);
        fill(self);
        let size = u32::try_from(self.0.len() - start)
            .expect("sample tables for 2^22 frames and 2^31 audio samples fit in 4 GiB");
        self.0[start..start + 4].copy_from_slice(&size.to_be_bytes());
        self
    }

    pub fn full(&mut self, name: &[u8; 4], version: u8, flags: u32, fill: impl FnOnce(&mut BoxWriter)) -> &mut Self {
        self.boxed(name, |w| {
            w.u32s(&[u32::from(version) << 24 | flags]);
            fill(w);
        })
    }

    pub fn matrix(&mut self) -> &mut Self {
        self.u32s(&[0x1_0000, 0, 0, 0, 0x1_0000, 0, 0, 0, 0x4000_0000])
    }
}
