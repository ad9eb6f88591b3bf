// Fused gossip averaging of a row with the receive buffers (slots) of its neighbours.
//
// It is meant for rows of a few kilobytes, where a pass takes less time than a Python call, so it uses one thread
// and the baseline instruction set. hpc_fl/compression/backends/short_row.py documents the two methods.
#pragma once
#include <algorithm>
#include <cstring>
#include <limits>
#include <type_traits>
#include <utility>
#include <vector>

#include "kernels.h"

template <typename T>
class ShortRow {
  public:
    ShortRow(Array<T> row, Array<T, 2> slots, double keep, const std::vector<double>& takes)
        : row_(row), slots_(slots), keep_(static_cast<T>(keep)), takes_(takes.begin(), takes.end()) {
        require(row.size > 0 && slots.size == slots.rows * row.size &&
                takes_.size() == static_cast<size_t>(slots.rows));
    }

    bool ready() {
        // Only NaN and infinity have all exponent bits set.
        using Bits = std::conditional_t<sizeof(T) == 4, uint32_t, uint64_t>;
        const T infinite = std::numeric_limits<T>::infinity();
        Bits exponent;
        Bits non_finite = 0;  // not a bool, which would make the loop four times slower
        std::memcpy(&exponent, &infinite, sizeof exponent);
        for (int64_t i = 0; i < row_.size; ++i) {
            Bits bits;
            std::memcpy(&bits, row_.data + i, sizeof bits);
            non_finite |= (bits & exponent) == exponent;
        }
        for (int64_t j = 0; j < slots_.rows; ++j)
            slots_.data[j * row_.size] = std::numeric_limits<T>::quiet_NaN();
        return !non_finite;
    }

    void mix() {
        constexpr int64_t PIECE = 512;  // elements accumulated at a time, in the L1 cache
        T* const row = row_.data;
        for (int64_t begin = 0; begin < row_.size; begin += PIECE) {
            const int64_t length = std::min(PIECE, row_.size - begin);
            T sum[PIECE];
            for (int64_t i = 0; i < length; ++i) sum[i] = row[begin + i] * keep_;
            for (int64_t j = 0; j < slots_.rows; ++j) {
                const T* const slot = slots_.data + j * row_.size;
                // A slot that still starts with the NaN from ready() has received nothing. The row replaces it.
                const T* const from = (slot[0] != slot[0] ? row : slot) + begin;
                const T take = takes_[j];
                for (int64_t i = 0; i < length; ++i) sum[i] += from[i] * take;
            }
            std::memcpy(row + begin, sum, length * sizeof *row);
        }
    }

  private:
    Array<T> row_;
    Array<T, 2> slots_;
    T keep_;
    std::vector<T> takes_;
};
