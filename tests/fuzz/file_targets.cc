// The files that users bring: text in any encoding, label tables, hosts, IDX and EXIF.
#include <algorithm>
#include <iterator>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/text_file.h"
#include "millrace/comm/launch/hosts.h"
#include "millrace/tools/readers/internal/exif.h"
#include "millrace/tools/readers/internal/idx.h"
#include "millrace/tools/readers/internal/label_table.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

using namespace std::string_literals;

// ASCII text as little-endian UTF-16 (2 bytes per unit) or UTF-32 (4), after a byte order mark.
std::string widened(const std::string& text, std::size_t unit_bytes) {
  std::string bytes = "\xff\xfe" + std::string(unit_bytes - 2, '\0');
  for (const char c : text) {
    bytes += c;
    bytes.append(unit_bytes - 1, '\0');
  }
  return bytes;
}

void parse_text_bytes(const std::string& input) {
  MILLRACE_CHECK(decode_text(input, "fuzz.txt").find('\r') == std::string::npos);
}

std::vector<std::string> text_seeds() {
  return {"\xef\xbb\xbfone\r\ntwo\r", "caf\xc3\xa9 \xf0\x9f\x90\x88\n",
          widened("a\r\nb", 2) + "\x3d\xd8\x08\xdc", widened("a\n", 4)};
}

std::vector<std::string> csv_seeds() {
  return {"file,label\na.png,cat\nb.png,dog\n", "a.png\t0\nb.png\t1\n",
          "sep=;\nPets\n\nLabel;Image\n\"big; \"\"old\"\" cat\"; a.png\ndog;b.png\n",
          ",filename,class\n0,x/a.png,cat\n1,x/b.png,dog\n"};
}

bool is_pretend_file(const std::string& path) {
  return path.ends_with(".png") && path.find_first_of(",;\t") == std::string::npos;
}

void parse_labels(const std::string& input) {
  const internal::LabelTable table = internal::read_label_table(
      {"labels.csv", input}, {.folder = "/data", .is_file = is_pretend_file});
  MILLRACE_CHECK(!table.rows.empty());
}

void parse_and_place_hosts(const std::string& input) {
  const std::vector<Host> hosts = parse_hosts(input, "hosts");
  const int processes = std::min(total_slots(hosts), 16);
  MILLRACE_CHECK(processes > 0 && std::ssize(place_on_hosts(hosts, processes)) == processes);
}

std::vector<std::string> hosts_seeds() {
  return {"# two hosts\nalpha slots=2\nuser@beta  # one slot\n",
          "alpha devices=cuda:0,cuda:1 program=/bin/millrace\n", widened("alpha\r\nbeta\r\n", 2)};
}

void parse_idx(const std::string& input) {
  constexpr std::size_t kDimensionsByte = 3;
  if (input.size() > kDimensionsByte && input[kDimensionsByte] == 1) {
    MILLRACE_CHECK(internal::parse_idx_labels(input, "labels").size() + 8 == input.size());
    return;
  }
  const internal::IdxImages images = internal::parse_idx_images(input, "images");
  MILLRACE_CHECK(std::ssize(images.pixels) == images.count * images.rows * images.columns);
}

std::vector<std::string> idx_seeds() {
  return {"\0\0\10\1\0\0\0\3xyz"s, "\0\0\10\3\0\0\0\2\0\0\0\1\0\0\0\2wxyz"s};
}

void parse_exif(const std::string& input) {
  const int orientation = internal::exif_orientation(input);
  MILLRACE_CHECK(orientation >= 1 && orientation <= 8);
}

std::vector<std::string> exif_seeds() {
  return {"Exif\0\0MM\0*\0\0\0\10\0\1\1\22\0\3\0\0\0\1\0\6\0\0\0\0\0\0"s,
          "II*\0\10\0\0\0\1\0\22\1\4\0\1\0\0\0\3\0\0\0\0\0\0\0"s};
}

}  // namespace

std::vector<FuzzTarget> file_targets() {
  return {{"text", parse_text_bytes, text_seeds, {"\xfe\xff"}},
          {"label_table", parse_labels, csv_seeds, split(".png .jpg /data/ ../ \\ path", ' ')},
          {"hosts", parse_and_place_hosts, hosts_seeds},
          {"idx", parse_idx, idx_seeds},
          {"exif", parse_exif, exif_seeds}};
}

}  // namespace millrace::testing
