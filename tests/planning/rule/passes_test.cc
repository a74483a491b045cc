// How many passes over its vectors a rule makes in an update, besides the optimizer's: no more than
// its algorithm needs. The numbers are written out here, from the formulas; what an update costs
// follows from them (docs/rules.md).
#include <gtest/gtest.h>

#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

constexpr int kMembers = 4;
constexpr int64_t kElements = 1000;
constexpr int64_t kUpdates = 40;  // of which every period below is a divisor

struct Case {
  std::string rule;
  std::string key{};  // one option, if any
  Value value{};
  double member = 0;  // passes of each member an update
  double server = 0;  // of the server, for all members
};

int64_t charged(const Case& each, int member, int64_t num_updates) {
  WorldConfig config;
  config.num_members = kMembers;
  config.num_elements = kElements;
  config.in_place = true;
  Value options = Value::map();
  if (!each.key.empty()) {
    options.set(each.key, each.value);
  }
  RuleWorld world(each.rule, options, config);
  world.run(num_updates);
  return world.port(member).charged();
}

// Without what a segment's beginning and end take.
double passes(const Case& each, int member) {
  return static_cast<double>(charged(each, member, 2 * kUpdates) -
                             charged(each, member, kUpdates)) /
         static_cast<double>(kUpdates * kElements);
}

TEST(Passes, AreAsFewAsEachAlgorithmNeeds) {
  const Case cases[] = {
      {.rule = "bsp"},
      {.rule = "gradient-flow"},
      {.rule = "daso"},                          // on one node: bsp
      {.rule = "pipe-sgd", .member = 1},         // the gradient moves into a slot
      {.rule = "bsp-average", .member = 1},      // times the share of samples
      {.rule = "local-sgd", .member = 1.0 / 4},  // the same every fourth update
      {.rule = "decentralized", .member = 2},    // mixes in a neighbour, adds the delta
      {.rule = "decentralized",                  // 3 neighbours: sum them, mix, add
       .key = "topology",
       .value = Value::of("complete"),
       .member = 3 + 2},
      // Both sides of an exchange move once.
      {.rule = "easgd", .member = 1.0 / 10, .server = kMembers / 10.0},
      // What came back + the delta; the server adds.
      {.rule = "asgd", .member = 1, .server = kMembers},
      {.rule = "asgd",
       .key = "tau",
       .value = Value::of(2),
       .member = 1.5,
       .server = kMembers / 2.0},
      // Takes over the server's weights; the server adds the delta, times its share.
      {.rule = "downpour", .member = 1, .server = kMembers},
      {.rule = "server-sync", .member = 1, .server = kMembers},
      {.rule = "server-async", .member = 1, .server = kMembers},
      {.rule = "server-bounded", .member = 1, .server = kMembers},
      {.rule = "dssp", .member = 1, .server = kMembers},
  };
  for (const Case& each : cases) {
    for (const int member : {0, kMembers - 1}) {
      EXPECT_DOUBLE_EQ(passes(each, member), each.member) << each.rule << ", member " << member;
    }
    if (find_rule(each.rule).traits.serves) {
      EXPECT_DOUBLE_EQ(passes(each, Port::kServer), each.server) << each.rule << ", its server";
    }
  }
}

}  // namespace
}  // namespace millrace
