// The files' format is in the manual page wndb(5), and the classes' names are in lexnames(5).
#include "millrace/methods/gnn/wordnet.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cmath>
#include <filesystem>
#include <unordered_map>
#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/line_reader.h"
#include "millrace/base/text.h"
#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn {
namespace {

constexpr std::array<const char*, 4> kSynsetFiles = {"data.noun", "data.verb", "data.adj",
                                                     "data.adv"};
constexpr const char* kLexicographerFiles =
    "adj.all adj.pert adv.all noun.Tops noun.act noun.animal noun.artifact noun.attribute "
    "noun.body noun.cognition noun.communication noun.event noun.feeling noun.food noun.group "
    "noun.location noun.motive noun.object noun.person noun.phenomenon noun.plant noun.possession "
    "noun.process noun.quantity noun.relation noun.shape noun.state noun.substance noun.time "
    "verb.body verb.change verb.cognition verb.communication verb.competition verb.consumption "
    "verb.contact verb.creation verb.emotion verb.motion verb.perception verb.possession "
    "verb.social verb.stative verb.weather adj.ppl";

// Sets of words as vectors of unit length. A gloss has few words, so only their indices are kept.
class WordSets final : public FeatureTable {
 public:
  WordSets(Adjacency words, int64_t width) : words_(std::move(words)), width_(width) {}

  int64_t width() const override { return width_; }

  void read(std::span<const Node> nodes, float* out) const override {
    for (const Node node : nodes) {
      std::fill_n(out, width_, 0.0F);
      for (const Node word : words_.row(node)) {
        out[word] = 1 / std::sqrt(static_cast<float>(words_.degree(node)));
      }
      out += width_;
    }
  }

 private:
  Adjacency words_;
  int64_t width_;
};

// The part of speech, as an index of kSynsetFiles, and the synset's offset in that file.
using SynsetId = uint64_t;

SynsetId synset_id(std::size_t file, uint32_t offset) { return uint64_t{file} << 32 | offset; }

// The fields of a line before its gloss.
class SynsetFields {
 public:
  SynsetFields(std::string_view text, const LineReader& lines) : rest_(text), lines_(lines) {}

  std::string_view text() {
    const std::size_t end = rest_.find(' ');
    if (end == std::string_view::npos) {
      throw damaged("another field", rest_);
    }
    return std::exchange(rest_, rest_.substr(end + 1)).substr(0, end);
  }

  uint32_t number(int base) {
    const std::string_view field = text();
    uint32_t value = 0;
    const auto [end, failure] = std::from_chars(field.begin(), field.end(), value, base);
    if (failure != std::errc() || end != field.end()) {
      throw damaged("a number", field);
    }
    return value;
  }

  std::size_t part_of_speech() {
    const std::string_view field = text();
    const std::size_t file = std::string_view("nvar").find(field == "s" ? "a" : field);
    if (field.size() != 1 || file == std::string_view::npos) {
      throw damaged("a part of speech", field);
    }
    return file;
  }

  Error damaged(const char* expected, std::string_view found) const {
    return lines_.error(
        fmt::format("expected {} of a WordNet synset, found {}; install the file again", expected,
                    in_quotes(found)));
  }

 private:
  std::string_view rest_;
  const LineReader& lines_;
};

class WordNetReader {
 public:
  explicit WordNetReader(const WordNetOptions& options)
      : options_(options), num_files_(options.nouns_only ? 1 : kSynsetFiles.size()) {}

  LoadedGraph read() && {
    for (std::size_t file = 0; file < num_files_; ++file) {
      read_synsets(file);
    }
    resolve_pointers();
    number_classes();
    const uint32_t offsets =
        crc32_of(words_.offsets.data(), words_.offsets.size() * sizeof(int64_t));
    const uint32_t words = crc32_of(words_.columns.data(), words_.columns.size() * sizeof(Node));
    parts_.feature_digest = fmt::format("{} {} {}", options_.features, offsets, words);
    words_.columns.shrink_to_fit();
    parts_.features = std::make_shared<WordSets>(std::move(words_), options_.features);
    return internal::build_graph(std::move(parts_), options_.split);
  }

 private:
  struct Pointer {
    SynsetId from = 0;
    SynsetId to = 0;
    int line = 0;
  };

  std::string path_of(std::size_t file) const {
    return (std::filesystem::path(options_.folder) / kSynsetFiles[file]).string();
  }

  void read_synsets(std::size_t file) {
    if (std::error_code ignored; !std::filesystem::exists(path_of(file), ignored)) {
      throw Error(
          ErrorCode::kBadFile,
          fmt::format("wordnet: there is no file {}; install Debian's package wordnet-base, "
                      "or set data.path to a folder with WordNet's data files",
                      path_of(file)))
          .at_key("data.path");
    }
    LineReader lines(path_of(file));
    while (const std::optional<std::string_view> line = lines.next()) {
      if (!line->empty() && !line->starts_with("  ")) {  // the licence is indented
        add_synset(file, *line, lines);
      }
    }
  }

  void add_synset(std::size_t file, std::string_view line, const LineReader& lines) {
    const std::size_t gloss = std::min(line.find('|'), line.size());
    SynsetFields fields(line.substr(0, gloss), lines);
    const SynsetId id = synset_id(file, fields.number(10));
    const uint32_t label = fields.number(10);
    if (label >= names_.size()) {
      throw fields.damaged("the lexicographer file", std::to_string(label));
    }
    if (!nodes_.emplace(id, static_cast<Node>(nodes_.size())).second) {
      throw fields.damaged("a new offset", line);
    }
    parts_.labels.push_back(static_cast<int32_t>(label));
    fields.part_of_speech();
    for (uint32_t words = fields.number(16); words > 0; --words) {
      fields.text();
      fields.text();
    }
    for (uint32_t pointers = fields.number(10); pointers > 0; --pointers) {
      fields.text();  // its kind
      const uint32_t offset = fields.number(10);
      if (const std::size_t other = fields.part_of_speech(); other < num_files_) {
        pointers_.push_back({id, synset_id(other, offset), lines.line()});
      }
      fields.text();  // the words that it joins
    }
    add_gloss(line.substr(gloss));
  }

  // A word is a run of ASCII letters, in lower case.
  void add_gloss(std::string_view gloss) {
    std::vector<Node>& columns = words_.columns;
    std::string word;
    for (std::size_t i = 0; i <= gloss.size(); ++i) {
      const char lower = i < gloss.size() ? static_cast<char>(gloss[i] | 0x20) : ' ';
      if (lower >= 'a' && lower <= 'z') {
        word += lower;
      } else if (!word.empty()) {
        columns.push_back(
            static_cast<Node>(crc32_of(word.data(), word.size()) % options_.features));
        word.clear();
      }
    }
    const auto begin = columns.begin() + words_.offsets.back();
    std::sort(begin, columns.end());
    columns.erase(std::unique(begin, columns.end()), columns.end());
    words_.offsets.push_back(std::ssize(columns));
  }

  void resolve_pointers() {
    for (const Pointer& pointer : pointers_) {
      const auto target = nodes_.find(pointer.to);
      if (target == nodes_.end()) {
        throw Error(ErrorCode::kBadFile,
                    fmt::format("there is no synset {:08} in {}; install the files again",
                                static_cast<uint32_t>(pointer.to), kSynsetFiles[pointer.to >> 32]))
            .in_file(path_of(pointer.from >> 32), pointer.line);
      }
      parts_.edges.emplace_back(nodes_.at(pointer.from), target->second);
    }
  }

  // The classes are the lexicographer files that occur.
  void number_classes() {
    std::vector<int32_t> class_of(names_.size());
    for (int32_t label = 0; label < std::ssize(names_); ++label) {
      if (std::ranges::find(parts_.labels, label) != parts_.labels.end()) {
        class_of[label] = static_cast<int32_t>(parts_.class_names.size());
        parts_.class_names.push_back(names_[label]);
      }
    }
    for (int32_t& label : parts_.labels) {
      label = class_of[label];
    }
  }

  const WordNetOptions& options_;
  std::size_t num_files_;
  std::vector<std::string> names_ = split(kLexicographerFiles, ' ');
  std::unordered_map<SynsetId, Node> nodes_;
  std::vector<Pointer> pointers_;
  Adjacency words_;
  internal::GraphParts parts_;
};

}  // namespace

LoadedGraph read_wordnet(const WordNetOptions& options) {
  if (options.features < 1 || options.features > kMaxFeatures) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("expected 1 to {}, found {}", kMaxFeatures, options.features))
        .at_key("data.features");
  }
  return WordNetReader(options).read();
}

}  // namespace millrace::gnn
