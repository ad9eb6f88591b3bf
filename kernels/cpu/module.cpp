// The extension module hpc_fl._kernels._cpu: Python bindings for the functions of kernels.h.
//
// Arrays are passed without copying, through the buffer protocol. An array of the wrong type or layout raises
// TypeError, and inconsistent sizes raise ValueError. In both cases nothing is written.
#include <nanobind/nanobind.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <optional>
#include <type_traits>

#include "kernels.h"
#include "short_row.h"

namespace nb = nanobind;

namespace {

constexpr int64_t FEW = 4096;  // calls on at most this many elements keep the GIL

// Returns whether a buffer's format, as in Python's struct module, is T. Unaligned arrays have the prefix '='.
template <typename T>
bool is_format(const char* format) {
    if (*format == '=') ++format;
    if (!*format || format[1]) return false;  // A plain number has a format of exactly one letter.
    if constexpr (std::is_same_v<T, float>) return *format == 'f';
    if constexpr (std::is_same_v<T, double>) return *format == 'd';
    if constexpr (std::is_same_v<T, uint16_t>) return *format == 'H';
    if constexpr (std::is_same_v<T, uint8_t>) return *format == 'B';
    if constexpr (std::is_same_v<T, int32_t>) return *format == 'i';
    if constexpr (std::is_same_v<T, int8_t>) return *format == 'b';
    if constexpr (std::is_same_v<T, uint32_t>) return *format == 'I';
    if constexpr (std::is_same_v<T, int64_t>) return *format == 'l' || *format == 'q';
}

// Returns the elements of a kernel's argument. Any number converts to double, and counts as 0.
template <typename T, int dimensions>
int64_t size_of(const Array<T, dimensions>& array) { return array.size; }
int64_t size_of(double) { return 0; }

// Wraps a kernel for Python, and releases the GIL for large inputs. The specialisation below deduces the kernel's
// parameters. Python passes the three fields of its Run first, and then the kernel's other arguments.
template <auto kernel>
struct Entry;

template <typename Result, typename... Arguments, Result (*kernel)(const Run&, Arguments...)>
struct Entry<kernel> {
    static Result call(int32_t isa, int32_t threads, int64_t grain, Arguments... arguments) {
        std::optional<nb::gil_scoped_release> released;  // Its destructor takes the GIL again.
        if (std::max({size_of(arguments)...}) > FEW) released.emplace();
        return kernel({blocks_of(isa), threads, grain}, arguments...);
    }
};

// Binds ShortRow<T> as the class `name`. It points into the row and the slots, so it keeps both arrays alive.
template <typename T>
void bind_short_row(nb::module_& module, const char* name) {
    nb::class_<ShortRow<T>>(module, name)
        .def(nb::init<Array<T>, Array<T, 2>, double, const std::vector<double>&>(), nb::keep_alive<1, 2>(),
             nb::keep_alive<1, 3>())
        .def("ready", &ShortRow<T>::ready)
        .def("mix", &ShortRow<T>::mix);
}

// Translates a Refused into the Python exception that refusal.py builds. Other exceptions pass on to nanobind.
void raise(const std::exception_ptr& thrown, void*) {
    try {
        std::rethrow_exception(thrown);
    } catch (const Refused& refused) {
        const nb::object error =
            nb::module_::import_("hpc_fl.compression.backends.refusal")
                .attr("refusal")(static_cast<int>(refused.refusal), refused.a, refused.b, refused.c);
        PyErr_SetObject(error.type().ptr(), error.ptr());
    }
}

}  // namespace

// Converts a Python argument to an Array. The buffer is held until the call returns.
namespace nanobind::detail {

template <typename View, typename T, int dimensions>
struct array_caster {
    NB_TYPE_CASTER(View, const_name("array"))

    array_caster() = default;
    array_caster(const array_caster&) = delete;
    ~array_caster() { PyBuffer_Release(&held); }

    // Fills `value`, which NB_TYPE_CASTER declares. Returning false makes nanobind raise TypeError.
    bool from_python(handle from, uint32_t, cleanup_list*) noexcept {
        if (from.is_none()) return has_arg_defaults_v<View>;  // Only a Maybe accepts None.
        const int wanted = PyBUF_FORMAT | PyBUF_C_CONTIGUOUS | (std::is_const_v<T> ? 0 : PyBUF_WRITABLE);
        if (PyObject_GetBuffer(from.ptr(), &held, wanted)) {
            PyErr_Clear();
            return false;
        }
        if (held.ndim != dimensions || !is_format<std::remove_const_t<T>>(held.format)) return false;
        // A null pointer means None, so an empty array without an address gets a dummy one.
        value.data = static_cast<T*>(held.buf ? held.buf : this);
        value.size = held.len / held.itemsize;
        value.rows = held.shape[0];
        return true;
    }

    Py_buffer held{};
};

template <typename T, int dimensions>
struct type_caster<Array<T, dimensions>> : array_caster<Array<T, dimensions>, T, dimensions> {};
template <typename T>
struct type_caster<Maybe<T>> : array_caster<Maybe<T>, T, 1> {};
// This trait makes nanobind pass None to the caster, as it does for std::optional.
template <typename T>
struct has_arg_defaults<Maybe<T>> : std::true_type {};

}  // namespace nanobind::detail

NB_MODULE(_cpu, module) {
    nb::register_exception_translator(raise);

    nb::dict sets;  // name -> number of each supported instruction set, the best last
    for (int32_t isa = 0; isa < isa_count(); ++isa)
        if (blocks_of(isa).supported()) sets[blocks_of(isa).name] = isa;
    module.attr("sets") = sets;

    module.def("add_topk", Entry<add_topk>::call);
    module.def("add_threshold", Entry<add_threshold>::call);
    module.def("add_sign", Entry<add_sign>::call);
    module.def("add_sign_sum", Entry<add_sign_sum>::call);
    module.def("sign_residual", Entry<sign_residual>::call);
    module.def("add_signs", Entry<add_signs>::call);
    module.def("write_signs", Entry<write_signs>::call);
    module.def("majority", Entry<majority>::call);
    module.def("add_quantize", Entry<add_quantize>::call);
    module.def("add_dequantized", Entry<add_dequantized>::call);
    module.def("write_dequantized", Entry<write_dequantized>::call);
    module.def("add_rounded", Entry<add_rounded>::call);
    module.def("sum_rounded", Entry<sum_rounded>::call);
    module.def("scale_add", Entry<scale_add>::call);
    module.def("to_halves", Entry<to_halves>::call);
    module.def("from_halves", Entry<from_halves>::call);
    module.def("encode_difference", Entry<encode_difference>::call);
    module.def("mix_lookahead", Entry<mix_lookahead>::call);
    module.def("store_difference", Entry<store_difference>::call);
    module.def("mix_sparse", Entry<mix_sparse>::call);
    module.def("rotate_blocks", Entry<rotate_blocks>::call);
    module.def("encode_rotated", Entry<encode_rotated>::call);
    module.def("add_rotated", Entry<add_rotated>::call);
    module.def("add_chunks", Entry<add_chunks>::call);
    module.def("decode_chunks", Entry<decode_chunks>::call);
    module.def("scatter_add", Entry<scatter_add>::call);
    module.def("write_sparse", Entry<write_sparse>::call);
    module.def("merge_add", Entry<merge_add>::call);
    module.def("block_exponents", Entry<block_exponents>::call);
    module.def("encode_fixed", Entry<encode_fixed>::call);
    module.def("decode_fixed", Entry<decode_fixed>::call);
    module.def("add_masks", Entry<add_masks>::call);
    module.def("encode_gaps", Entry<encode_gaps>::call);
    module.def("decode_gaps", Entry<decode_gaps>::call);
    module.def("encode_mask", Entry<encode_mask>::call);
    module.def("decode_mask", Entry<decode_mask>::call);
    bind_short_row<float>(module, "ShortRowFloat32");
    bind_short_row<double>(module, "ShortRowFloat64");
}
