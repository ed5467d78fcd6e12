//! Compares the map with `BTreeMap`, and checks its digest and its searches.

use super::root::starts_group;
use super::*;
use alloc::collections::{BTreeMap, BTreeSet};

fn reloaded(map: &CowMap<u32, u32>) -> CowMap<u32, u32> {
    postcard::from_bytes(&postcard::to_vec(map).expect("encodes")).expect("decodes")
}

#[test]
fn matches_a_btree_map() {
    let mut map: CowMap<u32, u32> = CowMap::default();
    let mut model = BTreeMap::new();
    let mut random = Random(7);
    for step in 0..20_000 {
        let key = random.below(700);
        match random.below(5) {
            0..3 => assert_eq!(map.insert(key, step), model.insert(key, step)),
            _ => assert_eq!(map.remove(&key), model.remove(&key)),
        }
        assert_eq!((map.len(), map.get(&key)), (model.len() as u64, model.get(&key)));
        if step % 97 == 0 {
            assert!(map.iter().eq(model.iter()));
            assert!(map.range_from(&key).eq(model.range(key..)));
            assert!(map.before(&key).eq(model.range(..key).rev()));
            assert_eq!(map.floor(&key), model.range(..=key).next_back());
            assert_eq!((map.first_key(), map.last()), (model.keys().next(), model.last_key_value()));
        }
    }
}

#[test]
fn root_depends_on_the_contents_alone() {
    // With only a few keys that start a group, groups span many chunks.
    let sparse: Vec<u32> = (0..900).filter(|key| !starts_group(key) || key % 7 == 0).collect();
    for keys in [(0..900).collect(), sparse] {
        let mut map: CowMap<u32, u32> = CowMap::default();
        let mut random = Random(3);
        let mut roots = BTreeSet::new();
        for step in 0..600 {
            let first = random.below(keys.len() as u32) as usize;
            let count = if step % 5 == 0 { 150 } else { 1 };
            let inserts = random.below(2) == 0;
            let before = map.len();
            for key in keys[first.saturating_sub(100)..].iter().take(count) {
                _ = if inserts { map.insert(*key, step) } else { map.remove(key) };
            }
            assert_eq!(map.root(), reloaded(&map).root(), "at step {step}");
            assert!(roots.insert(map.root()) || !inserts, "new values change the root of {before} items");
        }
    }
}

#[test]
fn clone_does_not_see_later_writes() {
    let mut map: CowMap<u32, u32> = CowMap::default();
    for n in 0..1000 {
        map.insert(n, n);
    }
    let mut before = map.clone();
    for n in 0..1000 {
        map.insert(n, n + 1);
    }
    assert!(before.iter().all(|(key, value)| key == value));
    assert_ne!(map.root(), before.root());
}

#[test]
fn random_start_is_uniform() {
    let mut map: CowMap<u64, ()> = CowMap::default();
    for n in 0..1000 {
        map.insert(n, ());
    }
    // Leaves chunks of very different lengths.
    map.retain(|n, ()| n % 64 <= 2 || n % 128 >= 64);
    let mut counts: BTreeMap<u64, u64> = map.keys().map(|n| (*n, 0)).collect();
    for seed in 0..200 * map.len() {
        *counts.entry(*map.keys_from_random(Random(seed)).next().expect("not empty")).or_default() += 1;
    }
    assert!(counts.values().all(|count| (130..280).contains(count)), "{counts:?}");
}

#[derive(Clone, Copy)]
struct Least(u32);

impl Bound<u32> for Least {
    fn of(value: &u32) -> Least {
        Least(*value)
    }

    fn merge(self, other: Least) -> Least {
        Least(self.0.min(other.0))
    }
}

#[test]
fn search_finds_what_a_scan_does() {
    let mut map: CowMap<u32, u32, Least> = CowMap::default();
    let mut random = Random(5);
    for _ in 0..10_000 {
        let key = random.below(700);
        _ = if random.below(5) < 3 { map.insert(key, random.below(1000)) } else { map.remove(&key) };
        let range = key..=key + random.below(400);
        let limit = random.below(30);
        let scanned = map.iter().filter(|(key, value)| range.contains(key) && **value < limit);
        assert!(map.search(range.clone(), |least| least.0 < limit).eq(scanned), "values below {limit} in {range:?}");
    }
}

#[test]
fn search_skips_whole_chunks() {
    let mut map: CowMap<u32, u32, Least> = CowMap::default();
    for n in 0..10_000 {
        map.insert(n * 7919 % 10_000, n);
    }
    let visits = core::cell::Cell::new(0);
    let is_zero = |least: &Least| {
        visits.set(visits.get() + 1);
        least.0 == 0
    };
    assert_eq!(map.search(0..=u32::MAX, is_zero).count(), 1);
    assert!(visits.get() < 400, "{} visits", visits.get());
}

#[test]
fn samples_reach_every_item_that_is_due() {
    let mut map: CowMap<u32, ()> = CowMap::default();
    for n in 0..300 {
        map.insert(n, ());
    }
    for last in [0, 5, 6, 8, 200] {
        let mut seen = BTreeSet::new();
        for seed in 0..2000 {
            let (sample, is_partial) = map.sample(&last, 3, Random(seed));
            assert!(sample.len() <= 6 && is_partial == (last > 5), "{sample:?}");
            seen.extend(sample.into_iter().map(|(key, ())| key));
        }
        assert_eq!(seen, (0..=last).collect());
    }
}
