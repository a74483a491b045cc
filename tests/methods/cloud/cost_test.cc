#include "millrace/methods/cloud/cost.h"

#include <gmock/gmock.h>

namespace millrace::cloud {
namespace {

using ::testing::HasSubstr;
using ::testing::ThrowsMessage;

Cluster priced_cluster(const std::string& price_table) {
  return cluster_from(parse_toml(
      "[[level]]\nsize = 6\nbandwidth_bytes_per_s = 1e9\n[price]\n" + price_table, "c.toml"));
}

Offers offers_for(int workers, const Prices& prices, const RunLength& length) {
  Plan plan;
  plan.workers = workers;
  Offers offers;
  add_offers(plan, 1.0, prices, length, offers);
  return offers;
}

TEST(Prices, AreReadAndWrittenBack) {
  const Cluster cluster = priced_cluster(
      "machine_devices = 2\nmachine_per_hour = [1, 2, 4]\n"
      "[price.spot]\nfraction = 0.5\ninterruptions_per_hour = 0.25\n");
  EXPECT_EQ(cluster.prices, (Prices{2, {1, 2, 4}, SpotMarket{0.5, 0.25}}));
  EXPECT_EQ(cluster.prices->per_hour(2), 3);
  EXPECT_EQ(cluster_from(parse_toml(to_toml(to_value(cluster)), "c.toml")), cluster);
  EXPECT_EQ(priced_cluster("machine_per_hour = 3\n").prices->per_hour(5), 15);
  EXPECT_EQ(to_value(free_cluster(2)).find("price"), nullptr);
}

TEST(Prices, ErrorsNameTheKey) {
  const std::vector<std::pair<std::string, std::string>> cases = {
      {"", "machine_per_hour"},
      {"machine_per_hour = -1", "price.machine_per_hour"},
      {"machine_per_hour = []", "each of the 6 machines"},
      {"machine_per_hour = 1\nmachine_devices = 4", "price.machine_devices"},
      {"machine_per_hour = 1\nspot = {fraction = 30, interruptions_per_hour = 1}",
       "price.spot.fraction"},
      {"machine_per_hour = 1\nspot = {fraction = 0.3}", "interruptions_per_hour"},
      {"machine_per_hour = 1\ncurrency = 1", "currency"}};
  for (const auto& each : cases) {
    EXPECT_THAT([&each] { priced_cluster(each.first); },
                ThrowsMessage<Error>(HasSubstr(each.second)));
  }
}

TEST(Cost, EqualsAHandCalculation) {
  // Five workers need three machines: 30 an hour, or 12 with 0.3 interruptions an hour.
  const Offers offers = offers_for(5, {2, {10}, SpotMarket{0.4, 0.1}},
                                   {.steps = 360'000, .startup_s = 120, .save_s = 60});
  ASSERT_EQ(offers.all.size(), 2U);
  const Offer& on_demand = offers.all[0];
  EXPECT_EQ(on_demand.machines, 3);
  EXPECT_EQ(on_demand.checkpoint_steps, 0);
  EXPECT_DOUBLE_EQ(on_demand.cost, 30 * 100.05);
  EXPECT_EQ(on_demand.p95_s, 360'180);

  // Young's interval is sqrt(2 x 60 x 12,000) = 1200 s, so 100 hours of steps take 5 of saves.
  // Each interruption costs a start and half an interval: 750 s of every 12,000.
  const Offer& spot = offers.all[1];
  const double hours = 105 / (1 - 750.0 / 12'000);
  EXPECT_NEAR(static_cast<double>(spot.checkpoint_steps), 1200, 60);
  EXPECT_NEAR(spot.cost / (12 * hours), 1, 0.01);
  EXPECT_NEAR(spot.interruptions / (0.3 * hours), 1, 0.01);
  EXPECT_GT(spot.p95_s, spot.expected_s);
}

TEST(Cost, ASpotRunThatCannotFinishIsLeftOutWithANote) {
  const Offers offers =
      offers_for(1, {1, {10}, SpotMarket{0.4, 3600}}, {.steps = 100, .startup_s = 1000});
  ASSERT_EQ(offers.all.size(), 1U);
  EXPECT_FALSE(offers.all[0].spot);
  EXPECT_THAT(offers.notes, ::testing::ElementsAre(HasSubstr("would be interrupted")));
}

TEST(Cost, TheDeadlineAppliesToThe95thPercentile) {
  const std::vector<Offer> offers = {{.expected_s = 3000, .p95_s = 7200, .cost = 1},
                                     {.expected_s = 3600, .p95_s = 3600, .cost = 2},
                                     {.expected_s = 1800, .p95_s = 1800, .cost = 3}};
  EXPECT_EQ(cheapest(offers, std::nullopt).cost, 1);
  EXPECT_EQ(cheapest(offers, 7200).cost, 1);
  EXPECT_EQ(cheapest(offers, 3600).cost, 2);
  EXPECT_EQ(cheapest(offers, 3599).cost, 3);
  EXPECT_THAT([&] { cheapest(offers, 900); },
              ThrowsMessage<Error>(HasSubstr("the fastest takes 0.5 hours")));
}

}  // namespace
}  // namespace millrace::cloud
