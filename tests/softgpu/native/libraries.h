// The parts of cuBLAS, cuRAND and cuSPARSE that CuPy needs for real matrix products and `cupy.random`.
#pragma once
#include <random>

#include "library_types.h"
#include "memory.h"

constexpr int CUBLAS_INVALID_VALUE = 7, CUBLAS_EXECUTION_FAILED = 13, CUBLAS_NOT_SUPPORTED = 15,
              CUBLAS_COMPUTE_16F = 64;

// The handle of any of these libraries.
struct Handle {
    int device;
    void *stream;
    int pointer_mode, math_mode;
    std::mt19937_64 random;
};

// A batch of column-major matrices.
struct Matrices {
    void *data;
    int leading;
    s64 stride;
    bool transposed;
};

// C = alpha A B + beta C, where A is m x k and B is k x n.
struct Product {
    int m, n, k;
    const void *alpha, *beta;
    Matrices a, b, c;
    int batches;
};

// Return one matrix of a batch as a dense column-major array, with its transposition applied.
template <class Element, class Sum>
std::vector<Sum> read_matrix(int device, Matrices from, s64 batch, s64 rows, s64 columns) {
    std::vector<Sum> values(rows * columns);
    if (from.transposed) std::swap(rows, columns);
    for (s64 j = 0; j < columns && rows; j++) {
        Element *start = (Element *)from.data + batch * from.stride + j * from.leading;
        Element *column = (Element *)accessed_from(device, start, rows * sizeof(Element), false);
        for (s64 i = 0; i < rows; i++) values[from.transposed ? i * columns + j : j * rows + i] = column[i];
    }
    return values;
}

template <class Sum>
void add_product(Sum *__restrict sums, const Sum *matrix, const Sum *vector, s64 rows, s64 columns) {
    for (s64 j = 0; j < columns; j++)
        for (s64 i = 0; i < rows; i++) sums[i] += matrix[j * rows + i] * vector[j];
}

template <class Element, class Sum> void multiply(int device, const Product &p, Sum alpha, Sum beta) {
    for (s64 batch = 0; batch < p.batches && p.m; batch++) {
        auto a = read_matrix<Element, Sum>(device, p.a, batch, p.m, p.k);
        auto b = read_matrix<Element, Sum>(device, p.b, batch, p.k, p.n);
        for (s64 j = 0; j < p.n; j++) {
            std::vector<Sum> sums(p.m);
            add_product(sums.data(), a.data(), b.data() + j * p.k, p.m, p.k);
            Element *start = (Element *)p.c.data + batch * p.c.stride + j * p.c.leading;
            Element *column = (Element *)accessed_from(device, start, p.m * sizeof(Element), true);
            // If beta is 0, C may hold NaN and must not be read.
            for (s64 i = 0; i < p.m; i++) column[i] = beta ? alpha * sums[i] + beta * column[i] : alpha * sums[i];
        }
    }
}

template <class Element, class Sum> void queue_product(Handle *blas, Product p) {
    int rows_of_a = p.a.transposed ? p.k : p.m, rows_of_b = p.b.transposed ? p.n : p.k;
    if (p.a.leading < std::max(1, rows_of_a) || p.b.leading < std::max(1, rows_of_b) || p.c.leading < std::max(1, p.m))
        throw Failure{CUBLAS_INVALID_VALUE};
    if (blas->pointer_mode) throw Failure{CUBLAS_NOT_SUPPORTED}; // alpha and beta would be on the device
    Stream &stream = stream_of(blas->stream);
    if (blas->device != current_device || stream.device != current_device) throw Failure{CUBLAS_EXECUTION_FAILED};
    Sum alpha = *(Sum *)p.alpha, beta = *(Sum *)p.beta;
    enqueue(stream, "matrix product", [=] { multiply<Element, Sum>(blas->device, p, alpha, beta); });
}

template <class Value, class Distribution>
void queue_random(Handle *generator, Value *out, size_t count, Distribution distribution) {
    u64 seed = generator->random();
    int device = current_device;
    enqueue(stream_of(generator->stream), "random numbers", [=]() mutable {
        if (!count) return;
        std::mt19937_64 random(seed);
        Value *values = (Value *)accessed_from(device, out, count * sizeof(Value), true);
        for (size_t i = 0; i < count; i++) values[i] = distribution(random);
    });
}

extern "C" {

// --- cuBLAS

int cublasCreate(Handle **blas) {
    return call(__func__, [&] { *blas = new Handle{current_device}; });
}

int cublasDestroy(Handle *) { return 0; } // Queued products still refer to it.

int cublasGetVersion(Handle *, int *version) {
    return query(__func__, [&] { *version = 120902; });
}

int cublasSetStream(Handle *blas, void *stream) {
    return query(__func__, [&] { blas->stream = stream; });
}

int cublasSetPointerMode(Handle *blas, int mode) {
    return query(__func__, [&] { blas->pointer_mode = mode; });
}

int cublasGetPointerMode(Handle *blas, int *mode) {
    return query(__func__, [&] { *mode = blas->pointer_mode; });
}

int cublasSetMathMode(Handle *blas, int mode) {
    return query(__func__, [&] { blas->math_mode = mode; });
}

int cublasGetMathMode(Handle *blas, int *mode) {
    return query(__func__, [&] { *mode = blas->math_mode; });
}

// All other products are special cases of this one.
int cublasGemmStridedBatchedEx(Handle *blas, int transpose_a, int transpose_b, int m, int n, int k, void *alpha,
                               void *a, int type_a, int lda, s64 stride_a, void *b, int type_b, int ldb, s64 stride_b,
                               void *beta, void *c, int type_c, int ldc, s64 stride_c, int batches, int compute,
                               int /* algorithm */) {
    return call("cublasGemm", [&] {
        Product product{m, n, k, alpha, beta};
        product.a = {a, lda, stride_a, transpose_a != 0};
        product.b = {b, ldb, stride_b, transpose_b != 0};
        product.c = {c, ldc, stride_c, false};
        product.batches = batches;
        if (type_a != type_b || type_a != type_c || compute == CUDA_R_16F || compute == CUBLAS_COMPUTE_16F)
            throw Failure{CUBLAS_NOT_SUPPORTED};
        switch (type_a) {
        case CUDA_R_16F: return queue_product<_Float16, float>(blas, product);
        case CUDA_R_32F: return queue_product<float, float>(blas, product);
        case CUDA_R_64F: return queue_product<double, double>(blas, product);
        default: throw Failure{CUBLAS_NOT_SUPPORTED};
        }
    });
}

#define SHAPE_PARAMETERS Handle *blas, int transpose_a, int transpose_b, int m, int n, int k, void *alpha
#define SHAPE blas, transpose_a, transpose_b, m, n, k, alpha

int cublasGemmEx(SHAPE_PARAMETERS, void *a, int type_a, int lda, void *b, int type_b, int ldb, void *beta, void *c,
                 int type_c, int ldc, int compute, int algorithm) {
    return cublasGemmStridedBatchedEx(SHAPE, a, type_a, lda, 0, b, type_b, ldb, 0, beta, c, type_c, ldc, 0, 1, compute,
                                      algorithm);
}

int cublasSgemmEx(SHAPE_PARAMETERS, void *a, int type_a, int lda, void *b, int type_b, int ldb, void *beta, void *c,
                  int type_c, int ldc) {
    return cublasGemmEx(SHAPE, a, type_a, lda, b, type_b, ldb, beta, c, type_c, ldc, CUDA_R_32F, 0);
}

#define TYPED_PRODUCTS(NAME, TYPE)                                                                                     \
    int NAME(SHAPE_PARAMETERS, void *a, int lda, void *b, int ldb, void *beta, void *c, int ldc) {                     \
        return cublasGemmEx(SHAPE, a, TYPE, lda, b, TYPE, ldb, beta, c, TYPE, ldc, TYPE, 0);                           \
    }                                                                                                                  \
    int NAME##StridedBatched(SHAPE_PARAMETERS, void *a, int lda, s64 stride_a, void *b, int ldb, s64 stride_b,         \
                             void *beta, void *c, int ldc, s64 stride_c, int batches) {                                \
        return cublasGemmStridedBatchedEx(SHAPE, a, TYPE, lda, stride_a, b, TYPE, ldb, stride_b, beta, c, TYPE, ldc,   \
                                          stride_c, batches, TYPE, 0);                                                 \
    }
TYPED_PRODUCTS(cublasSgemm, CUDA_R_32F)
TYPED_PRODUCTS(cublasDgemm, CUDA_R_64F)

// --- cuRAND. The numbers depend only on the seed, but differ from those of a GPU.

int curandCreateGenerator(Handle **generator, int) {
    return call(__func__, [&] { *generator = new Handle{current_device}; });
}

int curandDestroyGenerator(Handle *generator) {
    return query(__func__, [&] { delete generator; });
}

int curandSetGeneratorOffset(Handle *generator, u64 offset) {
    return query(__func__, [&] { generator->random.discard(offset); });
}

int curandSetStream(Handle *generator, void *stream) {
    return query(__func__, [&] { generator->stream = stream; });
}

int curandSetPseudoRandomGeneratorSeed(Handle *generator, u64 seed) {
    return query(__func__, [&] { generator->random.seed(seed); });
}

int curandGenerate(Handle *generator, u32 *out, size_t count) {
    return call(__func__, [&] { queue_random(generator, out, count, std::uniform_int_distribution<u32>()); });
}

int curandGenerateUniform(Handle *generator, float *out, size_t count) {
    return call(__func__, [&] { queue_random(generator, out, count, std::uniform_real_distribution<float>()); });
}

int curandGenerateUniformDouble(Handle *generator, double *out, size_t count) {
    return call(__func__, [&] { queue_random(generator, out, count, std::uniform_real_distribution<double>()); });
}

int curandGenerateNormal(Handle *generator, float *out, size_t count, float mean, float deviation) {
    return call(__func__, [&] { queue_random(generator, out, count, std::normal_distribution(mean, deviation)); });
}

int curandGenerateNormalDouble(Handle *generator, double *out, size_t count, double mean, double deviation) {
    return call(__func__, [&] { queue_random(generator, out, count, std::normal_distribution(mean, deviation)); });
}

// --- cuSPARSE: enough to create a sparse matrix, but not to compute with it.

const char *cusparseGetErrorName(int) { return "CUSPARSE_STATUS_NOT_SUPPORTED"; }

const char *cusparseGetErrorString(int) { return "reported by the software device"; }

int cusparseCreateMatDescr(Handle **description) {
    return query(__func__, [&] { *description = new Handle{}; });
}

int cusparseDestroyMatDescr(Handle *description) {
    return query(__func__, [&] { delete description; });
}
}
