// Computes a range of samples with `evaluate`, and reduces them to the output that `layout.rs` describes. `launch.rs`
// adds that output to the shard's statistics.
//
// Work-items finish in any order, so every total is an integer that is updated atomically.

// What one work-item has gathered from its samples.
typedef struct {
    long limb_sums[9];
    long smallest_key, largest_key;
    uint sample_count, nan_count, positive_infinite_count, negative_infinite_count;
} Totals;

// A work-group counts values in local memory, because billions of updates per second to a few global words would
// queue up. Each slot of this cache belongs to the first counter that needs it, and is tagged with its index.
#define HAS_COUNTERS (HAS_HISTOGRAM || HAS_SKETCH)
#define SLOTS (HAS_COUNTERS ? 4096 : 1)
typedef struct {
    uint tags[SLOTS], counts[SLOTS];
} Cache;

INLINE void count(volatile local Cache *cache, global ulong *output, uint counter) {
    // A value and its negation are 2^18 counters apart in the sketch. The second term gives them different slots.
    const uint slot = (counter + (counter >> 18) * (SLOTS / 2)) % SLOTS;
    uint tag = cache->tags[slot];
    if (tag == 0) {
        tag = atomic_cmpxchg(&cache->tags[slot], 0, counter);
    }
    if (tag == 0 || tag == counter) {
        atomic_add(&cache->counts[slot], 1u);
    } else {
        atom_add(&output[counter], 1UL);
    }
}

// Entries are inverted, because words that are zero do not reach the host.
INLINE void append(global ulong *list, ulong entry) {
    const ulong position = atom_add(list, 1UL);
    if (position < LIST_ENTRIES_MAX) {
        list[1 + position] = ~entry;
    }
}

INLINE global ulong *total(global ulong *output, uint index) {
    return &output[index * COPIES + get_local_id(0) % COPIES];
}

INLINE void add_to_total(global ulong *output, uint index, long amount) {
    if (amount != 0) {
        atom_add(total(output, index), (ulong)amount);
    }
}

// Adds `sign * magnitude * 2^bit` to the number whose 32-bit digits are the totals from `digits` on.
INLINE void add_to_digits(global ulong *output, uint digits, long sign, ulong magnitude, uint bit) {
    const ulong low = magnitude << bit % 32;
    const ulong high = magnitude >> 32 >> (32 - bit % 32);
    add_to_total(output, digits + bit / 32, sign * (long)(low & 0xffffffffUL));
    add_to_total(output, digits + bit / 32 + 1, sign * (long)(low >> 32));
    add_to_total(output, digits + bit / 32 + 2, sign * (long)high);
}

// Adds any finite value and its square exactly. This is slow, but few values need it.
INLINE void add_by_exponent(global ulong *output, double value) {
    const uint exponent = (as_ulong(value) >> 52) & 0x7ff;
    const ulong mantissa = (as_ulong(value) & 0xfffffffffffffUL) | (ulong)(exponent != 0) << 52;
    const uint bit = max(exponent, 1u) - 1;
    add_to_digits(output, SUM_DIGITS, value < 0 ? -1 : 1, mantissa, bit);
    add_to_digits(output, SQUARE_DIGITS, 1, mantissa * mantissa, 2 * bit);
    add_to_digits(output, SQUARE_DIGITS, 1, mul_hi(mantissa, mantissa), 2 * bit + 64);
}

// Adds a value and its square in fixed point, as `exact_sums.rs` does. Returns false if the value does not fit.
INLINE bool add_limbs(const Parameters *p, Totals *totals, double value) {
    int limbs[3];
    double rest = value;
    _Pragma("unroll") for (int i = 0; i < 3; i++) {
        const double rounder = as_double(p->words[ROUNDERS + i]);
        const double rounded = rest + rounder;
        limbs[i] = (int)as_ulong(rounded);
        rest -= rounded - rounder;
    }
    if (!(fabs(value) < as_double(p->words[LIMIT]) && rest == 0)) {
        return false;
    }
    int product = 3;
    _Pragma("unroll") for (int i = 0; i < 3; i++) {
        totals->limb_sums[i] += limbs[i];
        _Pragma("unroll") for (int j = i; j < 3; j++) {
            totals->limb_sums[product++] += (long)limbs[i] * limbs[j];
        }
    }
    return true;
}

// Sets `position` to the number of the first `length` entries of a sorted table for which `is_before` holds.
#define PARTITION_POINT(position, length, is_before)                    \
    uint position = 0;                                                  \
    for (uint left = (length); left > 0;) {                             \
        const uint i = position + left / 2;                             \
        const bool goes_right = (is_before);                            \
        position = goes_right ? i + 1 : position;                       \
        left = goes_right ? (left - 1) / 2 : left / 2;                  \
    }

INLINE uint histogram_counter(const Parameters *p, global const ulong *edges, double value) {
    const uint edge_count = p->words[EDGE_COUNT];
    PARTITION_POINT(reached, edge_count, as_double(edges[i]) <= value)
    // The last bin includes its right edge.
    return HISTOGRAM_COUNTERS + reached - (value == as_double(edges[edge_count - 1]));
}

INLINE uint sketch_counter(double value) {
    if (fabs(value) < DBL_MIN && value != 0) {
        return SUBNORMAL_COUNTERS + (as_ulong(value * (double)SUBNORMAL_SCALE) >> IGNORED_BITS);
    }
    return SKETCH_COUNTERS + (as_ulong(value) >> IGNORED_BITS);
}

INLINE void add_to_fine_sketch(const Parameters *p, global const ulong *tables, volatile local Cache *cache,
                               global ulong *output, double value) {
    global const ulong *keys = tables + p->words[EDGE_COUNT];
    const uint key_count = p->words[FINE_KEY_COUNT];
    const ulong key = as_ulong(value) >> p->words[FINE_SHIFT];
    PARTITION_POINT(bucket, key_count, keys[i] < key)
    if (bucket < key_count && keys[bucket] == key) {
        count(cache, output, FINE_COUNTERS + bucket);
    } else {
        append(output + FINE_LIST, as_ulong(value));
    }
}

INLINE void add_value(const Parameters *p, global const ulong *tables, volatile local Cache *cache,
                      global ulong *output, Totals *totals, double value) {
    if (!add_limbs(p, totals, value)) {
        if (isnan(value)) {
            totals->nan_count++;
            return;
        }
        totals->positive_infinite_count += value == INFINITY;
        totals->negative_infinite_count += value == -INFINITY;
        if (isfinite(value)) {
            add_by_exponent(output, value);
        }
    }
    // The key orders values as `order.rs` does. The key of the negated value is its complement.
    const long key = as_long(value) ^ (long)((ulong)(as_long(value) >> 63) >> 1);
    totals->smallest_key = min(totals->smallest_key, key);
    totals->largest_key = max(totals->largest_key, key);
    if (HAS_TAILS && (~key > (long)p->words[THRESHOLDS] || key > (long)p->words[THRESHOLDS + 1])) {
        append(output + TAIL_LIST, as_ulong(value));
    }
    if (HAS_HISTOGRAM) {
        count(cache, output, histogram_counter(p, tables, value));
    }
    if (HAS_SKETCH) {
        count(cache, output, sketch_counter(value));
        if (p->words[FINE_SHIFT] != 0) {
            add_to_fine_sketch(p, tables, cache, output, value);
        }
    }
}

INLINE void publish(global ulong *output, const Totals *totals) {
    add_to_total(output, SAMPLE_COUNT, totals->sample_count);
    add_to_total(output, NAN_COUNT, totals->nan_count);
    add_to_total(output, POSITIVE_INFINITE_COUNT, totals->positive_infinite_count);
    add_to_total(output, NEGATIVE_INFINITE_COUNT, totals->negative_infinite_count);
    atom_max(total(output, LARGEST), (ulong)(totals->largest_key ^ LONG_MIN));
    atom_max(total(output, LARGEST_NEGATED), (ulong)(~totals->smallest_key ^ LONG_MIN));
    _Pragma("unroll") for (int i = 0; i < 9; i++) {
        add_to_total(output, LIMB_SUMS + 2 * i, totals->limb_sums[i] & 0xffffffffL);
        add_to_total(output, LIMB_SUMS + 2 * i + 1, totals->limb_sums[i] >> 32);
    }
}

kernel __attribute__((reqd_work_group_size(GROUP_SIZE, 1, 1)))
void run(const Parameters parameters, global const ulong *tables, global ulong *output) {
    const Parameters *p = &parameters;
    local Cache cache;
    if (HAS_COUNTERS) {
        for (uint slot = get_local_id(0); slot < SLOTS; slot += GROUP_SIZE) {
            cache.tags[slot] = cache.counts[slot] = 0;
        }
        barrier(CLK_LOCAL_MEM_FENCE);
    }

    Totals totals = {.smallest_key = LONG_MAX, .largest_key = LONG_MIN};
    const ulong group_pairs = p->words[ROUNDS] * GROUP_SIZE;
    const ulong first = p->words[FIRST_PAIR] + get_group_id(0) * group_pairs;
    const uint pair_count = min(group_pairs, p->words[END_PAIR] - first);
    for (uint offset = get_local_id(0); offset < pair_count; offset += GROUP_SIZE) {
        double values[LANES];
        bool declined[2] = {false, false};
        evaluate(p, first + offset, values, declined);
        totals.sample_count += 2;
        _Pragma("unroll") for (int i = 0; i < 2; i++) {
            if (declined[i]) {
                append(output + DECLINED_LIST, 2 * (first + offset) + i);
            } else {
                add_value(p, tables, &cache, output, &totals, values[i]);
            }
        }
    }
    publish(output, &totals);

    if (HAS_COUNTERS) {
        barrier(CLK_LOCAL_MEM_FENCE);
        for (uint slot = get_local_id(0); slot < SLOTS; slot += GROUP_SIZE) {
            if (cache.counts[slot] != 0) {
                atom_add(&output[cache.tags[slot]], (ulong)cache.counts[slot]);
            }
        }
    }
}
