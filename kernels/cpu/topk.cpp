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

struct Guess {
    uint32_t lower, middle, upper;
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
        for_parts(threads_, [&](int32_t part) {
            for (int64_t j = size * part / threads_; j < size * (part + 1) / threads_; ++j) {
                const int64_t begin = n_ * j / size, end = n_ * (j + 1) / size;
                const uint64_t random = (j + 1) * 0x9e3779b97f4a7c15u >> 33;
                keys[j] = key_of(source_.at(begin + static_cast<int64_t>(random % (end - begin))));
            }
        });
        const double rank = static_cast<double>(k_) * size / n_;
        const int64_t slack = size == n_ ? 1 : static_cast<int64_t>(4 * std::sqrt(rank)) + 4;
        const int64_t place = static_cast<int64_t>(rank), low = place + slack, high = place - slack;
        const auto quantile = [&](int64_t at) {
            std::nth_element(keys.begin(), keys.begin() + at, keys.end(), std::greater<uint32_t>());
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
            uint32_t lower = guess.lower, highest = 0;
            int times = 0;
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           if (found.count + length > found.room && lower < MAGNITUDE) {
                               if (++times > MAX_PRUNES) full = true;
                               // After giving up, the pass still writes c but collects nothing more.
                               lower = times > MAX_PRUNES ? MAGNITUDE : std::min(prune(found, guess), MAGNITUDE - 1) + 1;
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
        int64_t ties = k_, kept = 0;
        for (int64_t j = 0; j < found.count; ++j) ties -= key_of(found.values[j]) > bar;
        for (int64_t j = 0; j < found.count; ++j) {
            const float value = found.values[j];
            const int32_t index = found.indices[j];
            const uint32_t key = key_of(value);
            const bool stays = key > bar || (key == bar && ties-- > 0);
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
            int64_t more = 0, same = 0;
            for (int64_t j = 0; j < found.count; ++j) {
                more += key_of(found.values[j]) > bar;
                same += key_of(found.values[j]) == bar;
            }
            above[part] = more;
            equal[part] = same;
        });
        emit(bar, above, equal, [&](int32_t part, const int64_t*, const auto& take) {
            const Found& found = found_[part];
            for (int64_t j = 0; j < found.count; ++j)
                take(found.indices[j], found.values[j], key_of(found.values[j]) >= guess.middle);
        });
        return k_ ? bar : INFINITE;
    }

    // Returns the k-th largest magnitude in `count` lists. It usually lies in the narrow band below guess.upper.
    uint32_t kth_of(const Found* lists, int32_t count, const Guess& guess) const {
        if (k_ == 0) return MAGNITUDE;
        int64_t sure = 0;
        for (int32_t part = 0; part < count; ++part)
            for (int64_t j = 0; j < lists[part].count; ++j) sure += key_of(lists[part].values[j]) >= guess.upper;
        const bool below = sure < k_;
        const uint32_t low = below ? guess.lower : guess.upper, high = below ? guess.upper : MAGNITUDE + 1;
        std::vector<std::vector<uint32_t>> bands(count);
        for_parts(count, [&](int32_t part) {
            const Found& found = lists[part];
            std::vector<uint32_t>& band = bands[part];
            band.resize(found.count + 1);
            int64_t kept = 0;
            for (int64_t j = 0; j < found.count; ++j) {
                band[kept] = key_of(found.values[j]);
                kept += band[kept] - low < high - low;  // branch-free, because the condition is unpredictable
            }
            band.resize(kept);
        });
        for (int32_t part = 1; part < count; ++part)
            bands[0].insert(bands[0].end(), bands[part].begin(), bands[part].end());
        return kth_in(std::move(bands[0]), below ? k_ - sure : k_, low, high);
    }

    // Returns the k-th largest key of `band`, whose keys lie in [low, high). A histogram first narrows the search.
    static uint32_t kth_in(std::vector<uint32_t> band, int64_t k, uint32_t low, uint32_t high) {
        constexpr int BITS = 11;
        const int width = 32 - __builtin_clz(high - low), shift = std::max(0, width - BITS);
        if (band.size() > (size_t{1} << BITS)) {
            std::vector<int64_t> counts(size_t{1} << BITS, 0);
            for (const uint32_t key : band) ++counts[(key - low) >> shift];
            uint32_t bin = (1u << BITS) - 1;
            for (; k > counts[bin]; --bin) k -= counts[bin];
            size_t kept = 0;
            for (const uint32_t key : band) {
                band[kept] = key;
                kept += (key - low) >> shift == bin;
            }
            band.resize(kept);
        }
        std::nth_element(band.begin(), band.begin() + (k - 1), band.end(), std::greater<uint32_t>());
        return band[k - 1];
    }

    // Selects the elements above `bar`, the k-th magnitude, and its first ties, in two more passes.
    uint32_t sweep(uint32_t bar) {
        std::vector<int64_t> above(threads_, 0), equal(threads_, 0);
        for_parts(threads_, [&](int32_t part) {
            int64_t more = 0, same = 0;
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           blocks_.count(source_.g + i, source_.e_from(i), length, bar, &more, &same);
                       });
            above[part] = more;
            equal[part] = same;
        });
        emit(bar, above, equal, [&](int32_t part, const int64_t* ties, const auto& take) {
            int32_t at[BLOCK];
            float value[BLOCK];
            for_blocks(part_begin(n_, threads_, part), part_begin(n_, threads_, part + 1),
                       [&](int64_t i, int64_t length) {
                           Found found{at, value, 0, BLOCK};
                           blocks_.select(source_.g + i, source_.e_from(i), nullptr, length, i, bar + (*ties <= 0),
                                          INFINITE, &found, false);
                           for (int64_t j = 0; j < found.count; ++j) take(at[j], value[j], false);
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
            int64_t here = 0;
            for (const auto& count : counts)
                for (int j = 0; j < 4; ++j) here += count[j * bins + bin];
            if (*wanted <= here || bin == 0) return static_cast<uint32_t>(bin);
            *wanted -= here;
        }
    }

    // Outputs the elements above `bar` and its first ties, each part at its own offset. Afterwards exactly these
    // elements have been zeroed in c.
    template <typename Each>
    void emit(uint32_t bar, const std::vector<int64_t>& above, const std::vector<int64_t>& equal,
              const Each& each) {
        std::vector<int64_t> place(threads_), ties(threads_);
        int64_t left = k_, next = 0;
        for (const int64_t count : above) left -= count;
        for (int32_t part = 0; part < threads_; ++part) {
            ties[part] = std::min(left, equal[part]);
            left -= ties[part];
            place[part] = next;
            next += above[part] + ties[part];
        }
        for_parts(threads_, [&](int32_t part) {
            int64_t to = place[part], ties_left = ties[part];
            const int64_t end = to + above[part] + ties_left;
            each(part, &ties_left, [&](int32_t index, float value, bool cleared) {
                const uint32_t key = key_of(value);
                const bool taken = key > bar || (key == bar && ties_left-- > 0);
                if (to < end) {
                    // Branch-free: an element that is not selected is overwritten by the next one.
                    indices_[to] = index;
                    values_[to] = value;
                    to += taken;
                }
                if (c_ && taken != cleared) c_[index] = taken ? 0 : value;
            });
        });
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
    const int64_t n = g.size, k = indices.size;
    require_update(g, e, c);
    require(k <= n && values.size == k);
    if (n == 0) return magnitude_of(INFINITE);
    const int32_t threads = run.threads(n);
    // The candidate capacity of one part, which suffices for a good guess.
    const int64_t part = ((n + BLOCK - 1) / BLOCK / threads + 1) * BLOCK;
    const int64_t room = std::min(part, 2 * k + 65536) + 1;
    thread_local Workspace workspace;
    char* const work = workspace.of(threads * room * (sizeof(int32_t) + sizeof(float)));
    TopK topk(run, {g.data, e.data}, c.data, n, k, indices.data, values.data);
    const float known = hint > 0 ? static_cast<float>(std::min<double>(hint, GREATEST)) : 0;
    return magnitude_of(topk.run(key_of(known), reinterpret_cast<int32_t*>(work),
                                 reinterpret_cast<float*>(work) + threads * room, room));
}
