// Exact selection of the k largest magnitudes, usually in one pass.
//
//   guess   bracket the k-th magnitude by lower < upper, with the estimate `middle`, from the previous call's
//           threshold (the hint) or from quantiles of a sample
//   pass    compute c = g + e and collect the candidates, which reach `lower`; those that reach `middle` will
//           probably be selected, so zero them in c while they are in the cache
//   choose  find the k-th magnitude among the candidates and select by it, ties by lower index; correct the few
//           elements of c that lie between it and `middle`
//
// If ties or clustered magnitudes fill the candidate list, it is pruned to its k largest and `lower` is raised. A
// guess fails if it is too high, or so low that the list fills repeatedly. It is then undone and the next one is
// tried: first the hint, then the sample, and finally a radix selection with three histograms, which always works.
#include <algorithm>
#include <atomic>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

#include "magnitude.h"
#include "parts.h"
#include "workspace.h"

namespace {

// The input of the selection: g + e until c has been written, then c.
struct Source {
    const float* g;
    const float* e;
    float at(int64_t i) const { return e ? g[i] + e[i] : g[i]; }
    const float* e_from(int64_t i) const { return e ? e + i : nullptr; }
};

// The keys that bracket the k-th magnitude, and its estimate between them. An `upper` of 0 means no guess.
struct Guess {
    uint32_t lower, middle, upper;
};

// The range to..end of the selection that one thread has yet to write, and how many ties with `bar` it still takes.
struct Output {
    uint32_t bar;
    int64_t to, end, ties;
};

constexpr int MAX_PRUNES = 16;  // the number of times that a thread's candidate list may fill

class TopK {
  public:
    TopK(const Run& run, Source source, float* c, int64_t n, int64_t k, int32_t* indices, float* values)
        : blocks_(run.blocks), threads_(run.threads(n)), streams_(run.streams(n)), source_(source), c_(c), n_(n), k_(k),
          indices_(indices), values_(values), found_(threads_) {}

    // Runs the selection and returns the smallest selected magnitude.
    uint32_t run(uint32_t hint, int32_t* work_indices, float* work_values, int64_t room) {
        for (int32_t part = 0; part < threads_; ++part)
            found_[part] = {work_indices + part * room, work_values + part * room, 0, room};
        Guess guess = around(hint);
        for (const bool hinted : {true, false}) {
            if (!hinted) guess = sampled();  // only when needed, because its random accesses are slow
            if (guess.upper == 0) continue;
            if (!collect(guess)) throw Refused{NOT_FINITE};
            if (k_ <= total() && !full_) return choose(guess);
            undo(guess);
        }
        return sweep(kth_magnitude());
    }

  private:
    // Brackets the hint. The threshold drifts between calls, and more so for small k.
    Guess around(uint32_t hint) const {
        if (hint == 0 || hint >= INFINITE) return {0, 0, 0};
        const float drift = 0.05f + 1 / std::sqrt(static_cast<float>(k_));
        if (drift >= 1) return {0, 0, 0};
        return {key_of(magnitude_of(hint) * (1 - drift)), hint, key_of(magnitude_of(hint) * (1 + drift)) + 1};
    }

    // Brackets by the quantiles of a stratified sample, four standard deviations below and above k / n.
    Guess sampled() const {
        if (n_ <= 256) return {0, MAGNITUDE, MAGNITUDE};  // every element becomes a candidate
        const int64_t size = std::min(n_, std::clamp<int64_t>(n_ / 16, 64, 32768));
        std::vector<uint32_t> keys(size);
        // In fixed point, because divisions in the loop would keep its cache misses from overlapping.
        const uint64_t stride = (static_cast<uint64_t>(n_) << 32) / size;
        for_parts(threads_, [&](int32_t part) {
            const int64_t last = size * (part + 1) / threads_;
            for (int64_t j = size * part / threads_; j < last; ++j) {
                // Sample j is at a pseudo-random place in the j-th of `size` equal ranges.
                const uint64_t begin = j * stride >> 32;
                const uint64_t end = (j + 1) * stride >> 32;
                const uint64_t random = (j + 1) * 0x9e3779b97f4a7c15u >> 32;
                keys[j] = key_of(source_.at(static_cast<int64_t>(begin + (random * (end - begin) >> 32))));
            }
        });
        // The k-th magnitude is expected at this rank in the sample, with a standard deviation of about sqrt(rank).
        const double rank = static_cast<double>(k_) * size / n_;
        const int64_t slack = size == n_ ? 1 : static_cast<int64_t>(4 * std::sqrt(rank)) + 4;
        const int64_t place = static_cast<int64_t>(rank);
        const int64_t low = place + slack;
        const int64_t high = place - slack;
        // The places fall, so each search needs only the keys up to the last one's result.
        const auto quantile = [&](int64_t at) {
            std::nth_element(keys.begin(), keys.begin() + at, keys.end(), std::greater<uint32_t>());
            keys.resize(at + 1);
            return keys[at];
        };
        return {low < size ? quantile(low) : 0, quantile(std::min(place, size - 1)),
                high >= 0 ? quantile(high) + 1 : MAGNITUDE};
    }

    // Runs the pass that collects candidates. Returns false if an element is not finite.
    bool collect(const Guess& guess) {
        std::atomic<bool> full{false};
        const bool streams = streams_ && c_ != source_.g;
        const uint32_t top = largest_of_parts(threads_, [&](int32_t part) {
            Found found = found_[part];
            found.count = 0;
            uint32_t lower = guess.lower;
            uint32_t highest = 0;
            int prunes = 0;
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           // Prune the list if this block might overflow it.
                           if (found.count + length > found.room && lower < MAGNITUDE) {
                               if (++prunes > MAX_PRUNES) full = true;
                               // After giving up, the pass still writes c but collects nothing more.
                               lower = prunes > MAX_PRUNES ? MAGNITUDE
                                                           : std::min(prune(found, guess), MAGNITUDE - 1) + 1;
                           }
                           highest = std::max(
                               highest, blocks_.select(source_.g + i, source_.e_from(i), c_ ? c_ + i : nullptr,
                                                       length, i, lower, guess.middle, &found, streams));
                       });
            found_[part] = found;
            return highest;
        });
        full_ = full;
        if (c_) source_ = {c_, nullptr};
        return top < INFINITE;
    }

    // Prunes a list to its k largest magnitudes, ties by lower index, and returns the smallest of them.
    uint32_t prune(Found& found, const Guess& guess) const {
        const uint32_t bar = kth_of(&found, 1, guess);
        int64_t ties = k_;
        int64_t kept = 0;
        for (int64_t j = 0; j < found.count; ++j) ties -= key_of(found.values[j]) > bar;
        for (int64_t j = 0; j < found.count; ++j) {
            const float value = found.values[j];
            const int32_t index = found.indices[j];
            const uint32_t key = key_of(value);
            const bool stays = key > bar || (key == bar && ties-- > 0);
            // The pass has zeroed this element in c, but it will not be selected after all.
            if (c_ && !stays && key >= guess.middle) c_[index] = value;
            found.indices[kept] = index;
            found.values[kept] = value;
            kept += stays;
        }
        found.count = kept;
        return bar;
    }

    int64_t total() const {
        int64_t count = 0;
        for (const Found& found : found_) count += found.count;
        return count;
    }

    // Restores the candidates that a failed guess has zeroed in c.
    void undo(const Guess& guess) {
        if (!c_) return;
        for (const Found& found : found_)
            for (int64_t j = 0; j < found.count; ++j)
                if (key_of(found.values[j]) >= guess.middle) c_[found.indices[j]] = found.values[j];
    }

    // Outputs the k largest candidates in index order, and returns their smallest magnitude.
    uint32_t choose(const Guess& guess) {
        const uint32_t bar = kth_of(found_.data(), threads_, guess);
        std::vector<int64_t> above(threads_, 0), equal(threads_, 0);
        for_parts(threads_, [&](int32_t part) {
            const Found& found = found_[part];
            int64_t part_above = 0, part_equal = 0;
            for_blocks(0, found.count, [&](int64_t j, int64_t length) {
                blocks_.count(found.values + j, nullptr, length, bar, &part_above, &part_equal);
            });
            above[part] = part_above;
            equal[part] = part_equal;
        });
        emit(bar, above, equal, [&](int32_t part, Output& output) {
            const Found& found = found_[part];
            for_blocks(0, found.count, [&](int64_t j, int64_t length) {
                take(found.indices + j, found.values + j, length, guess.middle, output);
            });
        });
        return k_ ? bar : INFINITE;
    }

    // Returns the k-th largest magnitude in `count` lists. A histogram first narrows the search to one bin. Its bins
    // cover several times the guess's range, and the last one holds all larger magnitudes.
    uint32_t kth_of(const Found* lists, int32_t count, const Guess& guess) const {
        if (k_ == 0) return MAGNITUDE;
        constexpr int BITS = 11;
        constexpr uint32_t LAST = (1u << BITS) - 1;
        const uint32_t low = guess.lower;
        // The guess's range takes up at most a quarter of the bins.
        const int shift = std::max(0, 34 - __builtin_clz((guess.upper - low) | 1) - BITS);
        const auto bin_of = [=](float value) { return std::min((key_of(value) - low) >> shift, LAST); };
        std::vector<uint32_t> counts(count << BITS, 0);
        for_parts(count, [&](int32_t part) {
            const Found found = lists[part];
            uint32_t* const part_counts = counts.data() + (part << BITS);
            for (int64_t j = 0; j < found.count; ++j) ++part_counts[bin_of(found.values[j])];
        });

        // Walk down from the highest bin to the one with the k-th magnitude. k becomes the rank within that bin.
        int64_t k = k_;
        int64_t in_bin = 0;
        uint32_t bin = LAST + 1;
        while (k > in_bin) {
            k -= in_bin;
            in_bin = 0;
            --bin;
            for (int32_t part = 0; part < count; ++part) in_bin += counts[(part << BITS) + bin];
        }

        // Collect the keys of that bin, each list's at its own offset, and select among them.
        std::vector<uint32_t> keys(in_bin);
        for_parts(count, [&](int32_t part) {
            const Found found = lists[part];
            uint32_t* next = keys.data();
            for (int32_t before = 0; before < part; ++before) next += counts[(before << BITS) + bin];
            for (int64_t j = 0; j < found.count; ++j)
                if (bin_of(found.values[j]) == bin) *next++ = key_of(found.values[j]);
        });
        std::nth_element(keys.begin(), keys.begin() + (k - 1), keys.end(), std::greater<uint32_t>());
        return keys[k - 1];
    }

    // Selects the elements above `bar`, the k-th magnitude, and its first ties, in two more passes.
    uint32_t sweep(uint32_t bar) {
        std::vector<int64_t> above(threads_, 0), equal(threads_, 0);
        for_parts(threads_, [&](int32_t part) {
            int64_t part_above = 0, part_equal = 0;
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           blocks_.count(source_.g + i, source_.e_from(i), length, bar, &part_above, &part_equal);
                       });
            above[part] = part_above;
            equal[part] = part_equal;
        });
        emit(bar, above, equal, [&](int32_t part, Output& output) {
            int32_t block_indices[BLOCK];
            float block_values[BLOCK];
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           // Once this thread has taken all its ties, only magnitudes above `bar` are collected.
                           Found found{block_indices, block_values, 0, BLOCK};
                           blocks_.select(source_.g + i, source_.e_from(i), nullptr, length, i,
                                          bar + (output.ties == 0), INFINITE, &found, false);
                           take(block_indices, block_values, found.count, INFINITE, output);
                       });
        });
        return bar;
    }

    // Returns the k-th largest magnitude by radix selection, with digits of 11, 10 and 10 bits.
    uint32_t kth_magnitude() const {
        uint32_t prefix = 0;
        int64_t wanted = k_;
        for (const Digit& digit : {Digit{20, 11}, Digit{10, 10}, Digit{0, 10}})
            prefix = (prefix << digit.bits) + descend(digit, prefix, &wanted);
        return prefix;
    }

    struct Digit {
        int shift, bits;
    };

    // Returns the next digit of the wanted-th largest key that starts with `prefix`, and updates *wanted to the
    // rank among the keys with that digit.
    uint32_t descend(const Digit& digit, uint32_t prefix, int64_t* wanted) const {
        const int64_t bins = int64_t{1} << digit.bits;
        std::vector<std::vector<uint32_t>> counts(threads_);
        for_parts(threads_, [&](int32_t part) {
            counts[part].assign(4 * bins, 0);
            uint32_t* const count = counts[part].data();
            const int64_t end = part_begin(n_, threads_, part + 1);
            for (int64_t i = part_begin(n_, threads_, part); i < end; ++i) {
                const uint32_t key = key_of(source_.at(i)) >> digit.shift;
                // Four histograms avoid store-to-load dependencies between equal neighbours.
                if (key >> digit.bits == prefix) ++count[(i & 3) * bins + (key & (bins - 1))];
            }
        });
        for (int64_t bin = bins - 1;; --bin) {
            int64_t in_bin = 0;
            for (const auto& count : counts)
                for (int j = 0; j < 4; ++j) in_bin += count[j * bins + bin];
            if (*wanted <= in_bin || bin == 0) return static_cast<uint32_t>(bin);
            *wanted -= in_bin;
        }
    }

    // Outputs the elements above `bar` and its first ties, each part at its own offset. Afterwards exactly these
    // elements have been zeroed in c.
    template <typename Each>
    void emit(uint32_t bar, const std::vector<int64_t>& above, const std::vector<int64_t>& equal,
              const Each& each) {
        std::vector<int64_t> offsets(threads_), ties(threads_);
        int64_t ties_left = k_;
        int64_t next = 0;
        for (const int64_t count : above) ties_left -= count;
        for (int32_t part = 0; part < threads_; ++part) {
            ties[part] = std::min(ties_left, equal[part]);
            ties_left -= ties[part];
            offsets[part] = next;
            next += above[part] + ties[part];
        }
        for_parts(threads_, [&](int32_t part) {
            Output output{bar, offsets[part], offsets[part] + above[part] + ties[part], ties[part]};
            each(part, output);
        });
    }

    // Outputs the selected ones among at most BLOCK candidates. Those that reach `cleared` have been zeroed in c.
    void take(const int32_t* indices, const float* values, int64_t count, uint32_t cleared, Output& output) const {
        int32_t* const to_indices = indices_;
        float* const to_values = values_;
        auto [bar, to, end, ties] = output;
        int32_t wrong[BLOCK];  // the candidates whose element of c must be corrected, complemented if selected
        int64_t wrong_count = 0;
        // Branch-free: an entry that is not needed is overwritten by the next one.
        for (int32_t j = 0; j < count; ++j) {
            const uint32_t key = key_of(values[j]);
            const bool tied = (key == bar) & (ties > 0);
            const bool taken = (key > bar) | tied;
            ties -= tied;
            if (to < end) {
                to_indices[to] = indices[j];
                to_values[to] = values[j];
            }
            to += taken;
            wrong[wrong_count] = j ^ -static_cast<int32_t>(taken);
            wrong_count += taken != (key >= cleared);
        }
        output.to = to;
        output.ties = ties;
        if (!c_) return;
        for (int64_t w = 0; w < wrong_count; ++w)
            __builtin_prefetch(c_ + indices[std::max(wrong[w], ~wrong[w])], 1, 2);
        for (int64_t w = 0; w < wrong_count; ++w) {
            // The larger of a number and its complement is the candidate's position.
            const int32_t j = std::max(wrong[w], ~wrong[w]);
            c_[indices[j]] = wrong[w] < 0 ? 0 : values[j];
        }
    }

    const Blocks& blocks_;
    const int32_t threads_;
    const bool streams_;
    Source source_;
    float* const c_;
    const int64_t n_, k_;
    int32_t* const indices_;
    float* const values_;
    std::vector<Found> found_;
    bool full_ = false;
};

}  // namespace

float add_topk(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, Array<int32_t> indices,
               Array<float> values, double hint) {
    const int64_t n = g.size;
    const int64_t k = indices.size;
    require_update(g, e, c);
    require(k <= n && values.size == k);
    if (n == 0) return magnitude_of(INFINITE);
    const int32_t threads = run.threads(n);
    // The candidate capacity of one part, which suffices for a good guess.
    const int64_t part_size = ((n + BLOCK - 1) / BLOCK / threads + 1) * BLOCK;
    const int64_t room = std::min(part_size, 3 * k + 65536) + 1;
    thread_local Workspace workspace;
    char* const work = workspace.of(threads * room * (sizeof(int32_t) + sizeof(float)));
    TopK topk(run, {g.data, e.data}, c.data, n, k, indices.data, values.data);
    const float clamped_hint = hint > 0 ? static_cast<float>(std::min<double>(hint, GREATEST)) : 0;
    return magnitude_of(topk.run(key_of(clamped_hint), reinterpret_cast<int32_t*>(work),
                                 reinterpret_cast<float*>(work) + threads * room, room));
}
