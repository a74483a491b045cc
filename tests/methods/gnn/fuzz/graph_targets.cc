// The files of graph datasets. Their readers stream, so each input is written to a folder first.
#include <algorithm>
#include <fstream>

#include "millrace/base/error.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/arrays.h"
#include "millrace/methods/gnn/files.h"
#include "millrace/methods/gnn/wordnet.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

// Form feeds separate the files' contents in the input.
void write_graph_files(const ScratchFolder& folder, const std::vector<std::string>& names,
                       const std::string& input) {
  const std::vector<std::string> contents = split(input, '\f');
  for (std::size_t i = 0; i < std::min(names.size(), contents.size()); ++i) {
    std::ofstream(folder.file(names[i]), std::ios::binary) << contents[i];
  }
}

void check_loaded_graph(const gnn::LoadedGraph& loaded) {
  const gnn::Graph& graph = *loaded.graph;
  const gnn::Adjacency transposed = gnn::transpose(graph.neighbours, graph.num_nodes());
  MILLRACE_CHECK(transposed.columns == graph.neighbours.columns && !graph.train.empty());
  MILLRACE_CHECK(std::ranges::max(graph.labels) < graph.num_classes);
  std::vector<float> features(graph.train.size() * graph.features->width());
  graph.features->read(graph.train, features.data());
}

void parse_graph_tables(const std::string& input) {
  const ScratchFolder folder;
  write_graph_files(
      folder,
      {"features.csv", "labels.csv", "edges.csv", "train.csv", "test.csv", "num-node-list.csv"},
      input);
  check_loaded_graph(gnn::read_graph_files({.path = folder.file("")}));
}

std::vector<std::string> graph_table_seeds() {
  return {"1,0\n0,1\n1,1\n\f0\nnan\n1\n\f0,1\n2,1\n\f0\n\f2\n\f3\n",
          "name,age,sex\nann,3,f\nbob,NA,m\n\fann x\nbob y\n\fid,from,to\n0,ann,bob\n\fbob\n",
          "node;a;b\n1;0,5;2\n0;-1e3;\"4\"\n\fid,label\n0,cat\n1,\"big dog\"\n\f# edges\n0 1\n"};
}

void parse_graph_arrays(const std::string& input) {
  const ScratchFolder folder;
  std::ofstream(folder.file("graph.safetensors"), std::ios::binary) << input;
  check_loaded_graph(gnn::read_graph_arrays(folder.file("graph.safetensors")));
}

std::vector<std::string> graph_array_seeds() {
  std::string header = R"({"x":{"dtype":"F32","shape":[2,1],"data_offsets":[0,8]},)"
                       R"("y":{"dtype":"I8","shape":[2],"data_offsets":[8,10]},)"
                       R"("edge_index":{"dtype":"U8","shape":[2,1],"data_offsets":[10,12]},)"
                       R"("train_mask":{"dtype":"BOOL","shape":[2],"data_offsets":[12,14]}})";
  header.resize(256, ' ');
  return {std::string("\0\1\0\0\0\0\0\0", 8) + header + std::string("abcdefgh\0\1\0\1\1\0", 14)};
}

void parse_wordnet(const std::string& input) {
  const ScratchFolder folder;
  write_graph_files(folder, {"data.noun", "data.verb", "data.adj", "data.adv"}, input);
  check_loaded_graph(gnn::read_wordnet({.folder = folder.file(""), .features = 8}));
}

std::vector<std::string> wordnet_seeds() {
  return {
      "  1 licence\n00000010 05 n 01 cat 0 001 + 00000020 v 0101 | a small animal\n\f"
      "00000020 32 v 01 mew 0 001 & 00000030 a 0000 01 + 02 00 | cry\n\f"
      "00000030 00 s 01 loud 0 000 | noisy\n\f\n"};
}

}  // namespace

std::vector<FuzzTarget> graph_targets() {
  return {{"graph_tables", parse_graph_tables, graph_table_seeds,
           split("source target class inf", ' ')},
          {"graph_arrays", parse_graph_arrays, graph_array_seeds,
           split("F64 I64 I32 I16 test_mask", ' ')},
          {"wordnet", parse_wordnet, wordnet_seeds}};
}

}  // namespace millrace::testing
