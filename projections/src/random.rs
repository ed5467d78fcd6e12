//! Random numbers that follow from a seed, so that every replay has the same.

/// SplitMix64 (Steele, Lea and Flood 2014).
pub(crate) struct Random(pub u64);

impl Random {
    /// A number from 0 to `end` - 1.
    pub fn below(&mut self, end: u32) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^= bits >> 31;
        ((u64::from(end) * (bits >> 32)) >> 32) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cow::CowMap;
    use alloc::collections::BTreeMap;

    #[test]
    fn every_item_of_a_map_is_equally_likely_to_be_chosen() {
        let mut map: CowMap<u64, ()> = CowMap::default();
        for n in 0..1000 {
            map.insert(n, ());
        }
        // Leaves chunks of very different length.
        for n in (0..1000).filter(|n| n % 64 > 2 && n % 128 < 64) {
            map.remove(&n);
        }
        let mut counts: BTreeMap<u64, u64> = map.iter().map(|(n, ())| (*n, 0)).collect();
        for seed in 0..200 * map.len() {
            let (chosen, ()) = map.range_from_random(Random(seed)).next().expect("an item");
            *counts.get_mut(chosen).expect("it is in the map") += 1;
        }
        assert!(counts.values().all(|count| (130..280).contains(count)), "{counts:?}");
    }
}
